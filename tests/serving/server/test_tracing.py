"""Traces through gRPC's metadata: a call, and what it asks of others, are parts of the caller's trace."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import grpc
import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.semconv.attributes import rpc_attributes
from opentelemetry.trace import SpanKind, StatusCode

from tests.serving.world import CONTEXT, DEADLINE_S, TWO, World
from trilith.base.errors import SpecError
from trilith.base.rpc import tracing
from trilith.base.rpc.service_keys import TracingSection
from trilith.base.rpc.tracing import add_channel_tracing, start_tracing, tracing_interceptors
from trilith.serving.client import PredictClient
from trilith.serving.errors import PredictError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from opentelemetry.sdk.trace import ReadableSpan

PREDICT = "trilith.serving.v1.Predict/Predict"


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> TracerProvider:
    """The program's own, for as long as the test."""
    found = TracerProvider()
    monkeypatch.setattr(tracing, "current_tracer_provider", lambda: found)
    return found


def finished_spans(exporter: InMemorySpanExporter) -> Sequence[ReadableSpan]:
    return exporter.get_finished_spans()


@pytest.mark.system
def test_a_prediction_is_part_of_its_callers_trace(provider: TracerProvider, world: World) -> None:
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with (
        world.server() as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
        provider.get_tracer("shop").start_as_current_span("page") as page,
    ):
        client.predict(CONTEXT, TWO)
        with pytest.raises(PredictError):
            client.predict({"nothing": 1}, TWO)
    spans = {(span.name, span.kind): span for span in finished_spans(exporter)[:2]}
    requested, responded = spans[PREDICT, SpanKind.CLIENT], spans[PREDICT, SpanKind.SERVER]
    assert requested.parent is not None
    assert requested.parent.span_id == page.get_span_context().span_id
    assert responded.parent is not None
    assert responded.parent.span_id == requested.context.span_id
    assert responded.attributes is not None
    assert dict(responded.attributes) == {
        rpc_attributes.RPC_SYSTEM_NAME: "grpc",
        rpc_attributes.RPC_METHOD: PREDICT,
        rpc_attributes.RPC_STATUS_CODE: "OK",
    }
    for rejected in finished_spans(exporter)[2:4]:
        assert rejected.status.status_code is StatusCode.ERROR
        assert rejected.attributes is not None
        assert rejected.attributes[rpc_attributes.RPC_STATUS_CODE] == "INVALID_ARGUMENT"
    # Health checks are nobody's business.
    assert {span.name for span in finished_spans(exporter)} == {PREDICT, "page"}


@pytest.mark.system
def test_no_interceptors_are_added_without_a_tracer() -> None:
    assert isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
    with grpc.insecure_channel("127.0.0.1:1") as channel:
        assert add_channel_tracing(channel) is channel
    assert tracing_interceptors() == []


def test_missing_tracing_dependency_is_reported_with_install_instructions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk.trace", None)
    start_tracing(None, "clicks")
    with pytest.raises(SpecError, match="install Trilith with the 'tracing' extra"):
        start_tracing(TracingSection("http://127.0.0.1:4317"), "clicks")
