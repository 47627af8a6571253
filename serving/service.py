"""The Predict service over gRPC: hands requests to whoever answers them, and turns errors into statuses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn

import grpc

from trilith.ps.faults import shortened
from trilith.ps.net.call_threads import aside
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import ServingError

if TYPE_CHECKING:
    from trilith.serving.router import ModelRouter, Routed

SERVICE = pb.DESCRIPTOR.services_by_name["Predict"].full_name


class PredictService:
    """What gRPC calls. Thread-safe."""

    def __init__(self, router: ModelRouter) -> None:
        self._router = router

    def register(self, server: grpc.Server) -> None:
        """Add the service to a server, before it starts. Predict takes and returns bytes that we read and write."""
        explain, describe = pb.PredictRequest, pb.GetModelRequest
        handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Predict": grpc.unary_unary_rpc_method_handler(self.Predict, self._router.decode),
            "Explain": grpc.unary_unary_rpc_method_handler(
                self.Explain, explain.FromString, pb.ExplainResponse.SerializeToString
            ),
            "Recommend": grpc.unary_unary_rpc_method_handler(
                self.Recommend,
                pb.RecommendRequest.FromString,
                pb.RecommendResponse.SerializeToString,
            ),
            "GetModel": grpc.unary_unary_rpc_method_handler(
                self.GetModel, describe.FromString, pb.GetModelResponse.SerializeToString
            ),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))

    def Predict(self, routed: Routed, context: grpc.ServicerContext) -> bytes:  # noqa: N802  # gRPC calls this name
        model, request = routed
        try:
            return model.predict(request, context)
        except ServingError as error:
            _abort(context, error)

    @aside
    def Explain(  # noqa: N802  # gRPC calls this name
        self, request: pb.PredictRequest, context: grpc.ServicerContext
    ) -> pb.ExplainResponse:
        try:
            return self._router.explain(request, context)
        except ServingError as error:
            _abort(context, error)

    def Recommend(  # noqa: N802  # gRPC calls this name
        self, request: pb.RecommendRequest, context: grpc.ServicerContext
    ) -> pb.RecommendResponse:
        try:
            return self._router.recommend(request, context)
        except ServingError as error:
            _abort(context, error)

    def GetModel(  # noqa: N802  # gRPC calls this name
        self, request: pb.GetModelRequest, context: grpc.ServicerContext
    ) -> pb.GetModelResponse:
        try:
            return self._router.describe(request.model)
        except ServingError as error:
            _abort(context, error)


def _abort(context: grpc.ServicerContext, error: ServingError) -> NoReturn:
    context.abort(grpc.StatusCode[error.code], shortened(str(error)))
    raise AssertionError("abort raises")
