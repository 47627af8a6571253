"""What a server that is behind says to calls, and to which."""

from __future__ import annotations

import os
import sys
import threading
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import Mock

import grpc
import pytest

from tests.ps.net.served import DEADLINE_S
from trilith.base.machine import thread_names
from trilith.base.rpc.arrivals import REJECTION
from trilith.base.rpc.backlog import BacklogEstimator
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.stream_window import NetworkThreads
from trilith.base.rpc.tracing import _ServerTracing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    Request = Callable[..., grpc.Future[bytes]]

SERVICE = "trilith.tests.v1.Slow"


@contextmanager
def served(gate: threading.Event, rejected: list[grpc.StatusCode]) -> Iterator[Request]:
    """A server with one thread, whose calls wait for the gate; and what asks it."""

    def work(request: bytes, _context: grpc.ServicerContext) -> bytes:
        assert gate.wait(DEADLINE_S)
        return request

    handler = grpc.method_handlers_generic_handler(
        SERVICE, {"Work": grpc.unary_unary_rpc_method_handler(work)}
    )
    server = GrpcServer(
        SERVICE,
        GrpcSettings("127.0.0.1", 0, 1, 100, 1_000, bounds_wait=True),
        lambda server: server.add_generic_rpc_handlers((handler,)),
        rejected=lambda _method, code: rejected.append(code),
    )
    server.start()
    with grpc.insecure_channel(server.address) as channel:
        ask: Any = channel.unary_unary(f"/{SERVICE}/Work")
        try:
            yield ask.future
        finally:
            gate.set()
            server.stop(DEADLINE_S)


@pytest.mark.system
def test_call_that_would_miss_its_deadline_is_rejected_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gate, rejected = threading.Event(), list[grpc.StatusCode]()
    with served(gate, rejected) as request:
        patient = [request(bytes([number])) for number in range(3)]
        monkeypatch.setattr(BacklogEstimator, "wait_s", 1e6)
        with pytest.raises(
            grpc.RpcError, match="try another server, or reduce the request rate"
        ) as error:
            request(b"", timeout=DEADLINE_S).result()
        assert error.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert rejected == [grpc.StatusCode.RESOURCE_EXHAUSTED]
        gate.set()
        assert [call.result() for call in patient] == [b"\x00", b"\x01", b"\x02"]


def test_tracing_interceptor_passes_rejections_through() -> None:
    details: Any = SimpleNamespace(method="/trilith.serving.v1.Predict/Predict")
    tracing = _ServerTracing(Mock())
    assert tracing.intercept_service(lambda _: REJECTION, details) is REJECTION


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux knows batch work")
def test_network_threads_get_their_scheduling_policy_restored() -> None:
    def batched() -> set[int]:
        found = set()
        for thread in thread_names():
            with suppress(ProcessLookupError):  # gRPC ends threads that have nothing to do
                if os.sched_getscheduler(thread) == os.SCHED_BATCH:
                    found.add(thread)
        return found

    gate = threading.Event()
    gate.set()
    with served(gate, []) as request:
        assert request(b"").result() == b""
        earlier = NetworkThreads()  # an overloaded server of another test may have left its policy
        earlier.use_batch_scheduling()
        earlier.use_default_scheduling()
        threads, known, before = NetworkThreads(), set(thread_names()), batched()
        threads.use_batch_scheduling()
        assert batched() - before
        threads.use_default_scheduling()
        assert batched() & known <= before


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux knows batch work")
def test_exited_thread_does_not_prevent_batch_scheduling_of_other_threads(monkeypatch) -> None:
    ended, own = 2**22 + 1, threading.get_native_id()  # no id is so high
    names = dict.fromkeys((ended, own), "event_engine")
    monkeypatch.setattr("trilith.base.rpc.stream_window.thread_names", lambda: names)
    threads = NetworkThreads()
    threads.use_batch_scheduling()
    policy = os.sched_getscheduler(own)
    threads.use_default_scheduling()
    assert (policy, os.sched_getscheduler(own)) == (os.SCHED_BATCH, os.SCHED_OTHER)
