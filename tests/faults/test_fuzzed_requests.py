"""Requests with changed bytes and values, to every port: each is answered or refused, and costs nothing afterwards.

A small share runs here; 120,000 with TRILITH_FAULTS=1 (make faults).
"""

from __future__ import annotations

import json
import os
import threading
from collections import Counter
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Any

import grpc
import psutil
import pytest

from tests.faults import fuzzed_ports
from tests.faults.fuzzed_requests import FRAME, PORTS, Fuzzed, make_fuzzed_request
from tests.processes import Forked, is_running
from tests.ps.net.served import TOKEN, exchange, ticketed_connection
from tests.seeds import seed_of
from trilith.base.errors import CorruptMessageError, ShardFaultError
from trilith.base.rpc.metadata import bearer_metadata
from trilith.ps.exchange.errors import deserialize_error
from trilith.ps.exchange.frames import Frame
from trilith.ps.net.channel import Channel
from trilith.ps.net.wire import Message, MessageKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ALL = "TRILITH_FAULTS" in os.environ
REQUESTS = 120_000 if ALL else 600
CALLERS = 4
# No answer takes as long: a call that does hangs.
DEADLINE_S = 60.0
# The share after which the memory of the process no longer grows: caches are full, every thread is there.
WARM = 0.3
MOST_GROWN_BYTES = 5 << 20

FINE = {
    grpc.StatusCode.OK,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.ABORTED,
}
METADATA = {"data": bearer_metadata(TOKEN), "admin": bearer_metadata(fuzzed_ports.ADMIN_SECRET)}


@pytest.fixture
def process() -> Iterator[Forked]:
    """With all ports, which it prints."""
    process = Forked(fuzzed_ports.main, *["--job"] * ALL)
    yield process
    process.kill()


class Caller:
    """Sends requests, and counts what became of them."""

    def __init__(self, addresses: dict[str, str], stack: ExitStack) -> None:
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._channels: dict[str, Any] = {
            port: stack.enter_context(grpc.insecure_channel(address, options))
            for port, address in addresses.items()
        }
        self._data = addresses["data"]
        self.outcomes: Counter[str] = Counter()

    def _send_frame(self, frame: bytes) -> None:
        with (
            ticketed_connection(self._data) as connected,
            closing(Channel(connected, TOKEN.encode(), None, "127.0.0.1")) as channel,
        ):
            rejection = Frame(exchange(channel, frame)).layout.messages[-1].labels
        assert ShardFaultError.__name__ not in rejection, rejection
        self.outcomes[f"data frame{' refused' * bool(rejection)}"] += 1

    def send(self, request: Fuzzed) -> None:
        """Raises AssertionError with what was wrong with the answer."""
        if request.path == FRAME:
            self._send_frame(request.body)
            return
        call = self._channels[request.port].stream_stream(request.path)
        answers: list[bytes] = []
        code, details = grpc.StatusCode.OK, ""
        try:
            answers = list(
                call(
                    iter([request.body]),
                    timeout=DEADLINE_S,
                    metadata=METADATA.get(request.port),
                    compression=grpc.Compression.Gzip if request.is_gzipped else None,
                )
            )
        except grpc.RpcError as error:
            failed: Any = error
            code, details = failed.code(), failed.details()
        if request.port == "data" and answers:
            details = rejection_in(answers[0])
        self.outcomes[f"{request.port} {code.name}{' refused' * bool(details)}"] += 1
        is_too_large = code is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in details
        assert code in FINE or is_too_large, f"{code.name}: {details}"
        assert code is grpc.StatusCode.OK or details


def rejection_in(response: bytes) -> str:
    """Why a shard refused; empty: it did not."""
    try:
        message = Message(response, MessageKind.REJECTION)
    except CorruptMessageError:
        return ""
    with message.header_reader(3) as head:
        error = deserialize_error(head.read_str(), head.read_str(), head.read_bytes())
    assert not isinstance(error, ShardFaultError), str(error)
    return str(error)


@pytest.mark.system
@pytest.mark.timeout(3_600)
def test_fuzzed_requests_cause_no_server_errors_or_memory_growth(
    process: Forked, record_property: Callable[[str, object], None]
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    addresses = json.loads(process.stdout.readline())
    resident = psutil.Process(process.pid).memory_info
    wrong: list[str] = []
    outcomes: Counter[str] = Counter()

    def send(caller: Caller, numbers: range) -> None:
        for number in numbers:
            request = make_fuzzed_request(seed, number)
            try:
                caller.send(request)
            except AssertionError as error:
                wrong.append(f"{number}, {request.path}: {error}; {request.body[:300]!r}")
                if len(wrong) > 20:
                    return

    def send_all(numbers: range) -> None:
        with ExitStack() as stack:
            callers = [Caller(addresses, stack) for _ in range(CALLERS)]
            threads = [
                threading.Thread(target=send, args=(caller, numbers[i::CALLERS]))
                for i, caller in enumerate(callers)
            ]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            for caller in callers:
                outcomes.update(caller.outcomes)

    warm = int(REQUESTS * WARM)
    send_all(range(warm))
    before = resident().rss
    send_all(range(warm, REQUESTS))
    grown = resident().rss - before
    print(f"{sum(outcomes.values()):,} requests, {grown / 2**20:+.1f} MB: {dict(outcomes)}")
    assert is_running(process.pid)
    assert not wrong, "\n".join(wrong)
    assert {outcome.partition(" ")[0] for outcome in outcomes} == set(PORTS)
    if ALL:  # before that, caches are still filling
        assert grown < MOST_GROWN_BYTES
    record_property("requests_fuzzed", sum(outcomes.values()))
