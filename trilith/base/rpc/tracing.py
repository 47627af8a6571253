"""OpenTelemetry tracing of gRPC calls, propagated as W3C traceparent metadata.

Tracing is on after start_tracing(), or if the program set up its own tracer provider before it created
servers and clients. Otherwise nothing is imported, wrapped or measured.
"""

from __future__ import annotations

import sys
import threading
from functools import wraps
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from opentelemetry.trace import Span, Tracer, TracerProvider

    from trilith.base.rpc.service_keys import TracingSection

_FLUSH_MS = 1_000
_TRACED_PREFIX = "/trilith."
# The names of gRPC's status codes, by number.
_CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}
_starting = threading.Lock()


def start_tracing(spec: TracingSection | None, job: str) -> None:
    """Start exporting this process's spans, unless `spec` is None or tracing is already on.

    Raises SpecError if OpenTelemetry is not installed.
    """
    if spec is None:
        return
    try:
        from opentelemetry import trace
        from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider as SdkProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
        from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio
    except ImportError as error:
        raise SpecError(
            "tracing needs OpenTelemetry; install Trilith with the 'tracing' extra"
        ) from error

    with _starting:
        if current_tracer_provider() is not None:
            return
        provider = SdkProvider(
            sampler=ParentBasedTraceIdRatio(spec.share),
            resource=Resource.create({"service.name": f"trilith {job}"}),
        )
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(endpoint=spec.endpoint)))
        trace.set_tracer_provider(provider)


def flush_traces() -> None:
    """Export the finished spans now. A forked process must call this, because it runs no exit handlers."""
    # Only the SDK's provider has this method, and a program may have set another.
    flush = getattr(current_tracer_provider(), "force_flush", None)
    if flush is not None:
        flush(_FLUSH_MS)


def current_tracer_provider() -> TracerProvider | None:
    """Return the program's OpenTelemetry tracer provider, or None if it has none."""
    api: Any = sys.modules.get("opentelemetry.trace")
    if api is None:
        return None
    provider: TracerProvider = api.get_tracer_provider()
    return None if isinstance(provider, api.ProxyTracerProvider) else provider


def add_channel_tracing(channel: grpc.Channel) -> grpc.Channel:
    """Wrap a channel so that its calls are traced, or return it unchanged if tracing is off."""
    provider = current_tracer_provider()
    if provider is None:
        return channel
    return grpc.intercept_channel(channel, _ClientTracing(provider.get_tracer("trilith")))


def tracing_interceptors() -> list[grpc.ServerInterceptor]:
    """Return the tracing interceptors, if any, to put first in a server's interceptor list."""
    provider = current_tracer_provider()
    return [] if provider is None else [_ServerTracing(provider.get_tracer("trilith"))]


class _CallDetails(NamedTuple):
    """The details of an outgoing gRPC call, with the fields of grpc.ClientCallDetails."""

    method: str
    timeout: float | None
    metadata: Any
    credentials: Any
    wait_for_ready: Any
    compression: Any


class _ClientTracing(grpc.UnaryUnaryClientInterceptor):
    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    def intercept_unary_unary(
        self, continuation: Callable[..., Any], client_call_details: Any, request: Any
    ) -> Any:
        from opentelemetry import propagate, trace

        details = client_call_details
        if not _method_path(details.method).startswith(_TRACED_PREFIX):
            return continuation(details, request)

        span = self._tracer.start_span(
            _method_path(details.method)[1:],
            kind=trace.SpanKind.CLIENT,
            attributes=_span_attributes(details.method),
        )
        carrier: dict[str, str] = {}
        propagate.inject(carrier, trace.set_span_in_context(span))

        call = continuation(
            _CallDetails(
                details.method,
                details.timeout,
                (*(details.metadata or ()), *carrier.items()),
                details.credentials,
                details.wait_for_ready,
                details.compression,
            ),
            request,
        )
        call.add_done_callback(lambda ended: _end_span(span, ended.code()))
        return call


class _ServerTracing(grpc.ServerInterceptor):
    """An interceptor that precedes admission control, so that spans include the queueing time."""

    def __init__(self, tracer: Tracer) -> None:
        self._tracer = tracer

    def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], grpc.RpcMethodHandler[Any, Any] | None],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Wrap a unary handler in a span. Streams last for hours and are not traced."""
        from opentelemetry import propagate, trace

        # This import loads gRPC's server, which clients do not need.
        from trilith.base.rpc.arrivals import REJECTION

        handler: Any = continuation(handler_call_details)
        method = handler_call_details.method
        # Admission control (intake.py) turns every unary handler into a stream_unary one. REJECTION must stay
        # unwrapped, because the executor recognizes its function by identity.
        respond = None if handler is None else handler.stream_unary
        if respond is None or not method.startswith(_TRACED_PREFIX) or handler is REJECTION:
            return handler  # type: ignore[no-any-return]

        @wraps(respond)  # keep the attributes that admission control set on the handler
        def traced_response(requests: Iterator[bytes], context: Any) -> Any:
            metadata = context.invocation_metadata()
            headers = {key: value for key, value in metadata if isinstance(value, str)}
            parent = propagate.extract(headers)
            span = self._tracer.start_span(
                method[1:], parent, kind=trace.SpanKind.SERVER, attributes=_span_attributes(method)
            )

            code = grpc.StatusCode.UNKNOWN
            try:
                with trace.use_span(span, record_exception=False, set_status_on_exception=False):
                    response = respond(requests, context)
                code = grpc.StatusCode.OK
                return response
            finally:
                _end_span(span, context.code() or code)

        return grpc.stream_unary_rpc_method_handler(
            traced_response, handler.request_deserializer, handler.response_serializer
        )


def _method_path(method: str | bytes) -> str:
    return method.decode() if isinstance(method, bytes) else method


def _span_attributes(method: str | bytes) -> dict[str, str]:
    """Return the attributes of a call, by OpenTelemetry's stable RPC conventions."""
    return {"rpc.system.name": "grpc", "rpc.method": _method_path(method)[1:]}


def _end_span(span: Span, code: Any) -> None:
    from opentelemetry.trace import StatusCode

    # On a server, gRPC returns the code as it was set, which may be an integer.
    name = code.name if isinstance(code, grpc.StatusCode) else _CODE_NAMES.get(int(code), "UNKNOWN")
    span.set_attribute("rpc.status_code", name)
    if name != "OK":
        span.set_attribute("error.type", name)
        span.set_status(StatusCode.ERROR)
    span.end()
