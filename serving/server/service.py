"""The Predict service over gRPC, which routes requests to models and converts errors to status codes."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

import grpc

from trilith.base.clock import SystemClock
from trilith.base.rpc.call_threads import use_dedicated_threads
from trilith.base.rpc.metadata import bearer_token, truncate_error
from trilith.base.rpc.tokens import TokenChecker
from trilith.serving import predict_pb2 as pb
from trilith.serving.embeddings import serialize_embeddings
from trilith.serving.errors import ServingError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.rpc.tokens import TokenSource
    from trilith.serving.server.impressions import ImpressionLog
    from trilith.serving.server.router import ModelRouter, Routed

SERVICE = pb.DESCRIPTOR.services_by_name["Predict"].full_name


class PredictService:
    """The thread-safe gRPC handlers of the Predict service."""

    def __init__(self, router: ModelRouter) -> None:
        self._router = router

    def register(self, server: grpc.Server) -> None:
        """Add the service to a server before it starts. Predict and Lookup serialize their own responses."""
        handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Predict": grpc.unary_unary_rpc_method_handler(self.Predict, self._router.decode),
            "Explain": grpc.unary_unary_rpc_method_handler(
                self.Explain, pb.PredictRequest.FromString, pb.ExplainResponse.SerializeToString
            ),
            "Recommend": grpc.unary_unary_rpc_method_handler(
                self.Recommend,
                pb.RecommendRequest.FromString,
                pb.RecommendResponse.SerializeToString,
            ),
            "GetItems": grpc.unary_unary_rpc_method_handler(
                self.GetItems, pb.GetItemsRequest.FromString, pb.GetItemsResponse.SerializeToString
            ),
            "Lookup": grpc.unary_unary_rpc_method_handler(self.Lookup, pb.LookupRequest.FromString),
            "GetModel": grpc.unary_unary_rpc_method_handler(
                self.GetModel, pb.GetModelRequest.FromString, pb.GetModelResponse.SerializeToString
            ),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))

    def Predict(self, routed: Routed, context: grpc.ServicerContext) -> bytes:  # noqa: N802  # gRPC calls this name
        model, request = routed
        try:
            return model.predict(request, context)
        except ServingError as error:
            _abort(context, error)

    @use_dedicated_threads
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

    @use_dedicated_threads
    def GetItems(  # noqa: N802  # gRPC calls this name
        self, request: pb.GetItemsRequest, context: grpc.ServicerContext
    ) -> pb.GetItemsResponse:
        try:
            return self._router.get_items(request)
        except ServingError as error:
            _abort(context, error)

    def Lookup(self, request: pb.LookupRequest, context: grpc.ServicerContext) -> bytes:  # noqa: N802  # gRPC calls this name
        try:
            return serialize_embeddings(self._router.lookup(request, context))
        except ServingError as error:
            _abort(context, error)

    def GetModel(  # noqa: N802  # gRPC calls this name
        self, request: pb.GetModelRequest, context: grpc.ServicerContext
    ) -> pb.GetModelResponse:
        try:
            return self._router.describe(request.model)
        except ServingError as error:
            _abort(context, error)


class ReceiptsService:
    """The thread-safe gRPC service through which clients report which responses they used.

    It is separate from the Predict service, so that an overloaded server still accepts these reports.
    """

    def __init__(self, impressions: ImpressionLog | None, tokens: Sequence[TokenSource]) -> None:
        """Create the service, using the tokens without rate limits. Raises SpecError for a bad token file."""
        self._impressions = impressions
        unlimited = [replace(token, calls_per_s=None) for token in tokens]
        self._tokens = TokenChecker(unlimited, SystemClock()) if tokens else None

    def register(self, server: grpc.Server) -> None:
        """Add the service to a server, before it starts."""
        handler: grpc.RpcMethodHandler[Any, Any] = grpc.unary_unary_rpc_method_handler(
            self.Report, pb.ReportRequest.FromString, pb.ReportResponse.SerializeToString
        )
        name = pb.DESCRIPTOR.services_by_name["Receipts"].full_name
        server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(name, {"Report": handler}),)
        )

    def Report(  # noqa: N802  # gRPC calls this name
        self, request: pb.ReportRequest, context: grpc.ServicerContext
    ) -> pb.ReportResponse:
        if self._tokens is not None:
            rejection = self._tokens.rejection_reason(bearer_token(context.invocation_metadata()))
            if rejection is not None:
                context.abort(grpc.StatusCode.UNAUTHENTICATED, rejection.why)
        if self._impressions is None:
            return pb.ReportResponse(writes_impressions=False)
        pause_s = self._impressions.apply_receipts(request.used, request.unused)
        return pb.ReportResponse(writes_impressions=True, pause_ms=round(1e3 * pause_s))


def _abort(context: grpc.ServicerContext, error: ServingError) -> NoReturn:
    context.abort(grpc.StatusCode[error.code], truncate_error(str(error)))
