"""The port of a shard's data: whoever does not say the token costs nothing, and no message is of any size."""

from __future__ import annotations

import subprocess
import sys
import threading
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import numpy as np
import pytest

from tests.ps.net.served import DEADLINE_S, ConcurrentShard, remote, serve
from tests.ps.shards import make, make_push
from trilith.base.errors import ShapeError
from trilith.ps.net import connection, data_server

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]


def raw_channel(address: str) -> Any:
    """A channel for bytes, which gRPC's types do not know of."""
    return grpc.insecure_channel(address, [("grpc.max_send_message_length", -1)])


@pytest.mark.parametrize(
    "method", [connection.PULL, connection.PUSH, connection.READ, connection.BASE]
)
def test_the_token_is_checked_before_a_request_is_taken_in(method: str) -> None:
    over = threading.Event()

    def never() -> Iterator[bytes]:
        over.wait()
        yield from ()

    with serve(ConcurrentShard(make())) as server, raw_channel(server.address) as channel:
        call = channel.stream_stream(connection.path(method))(never(), timeout=DEADLINE_S)
        try:
            assert call.code() is grpc.StatusCode.UNAUTHENTICATED
        finally:
            over.set()


def test_a_small_message_that_unpacks_to_a_large_one_takes_no_memory_without_the_token() -> None:
    if not Path("/proc/self/status").exists():
        pytest.skip("reads a process's memory from /proc")
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.ps.net.serving_process"],
        cwd=ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )

    def peak_kb() -> int:
        status = Path(f"/proc/{process.pid}/status").read_text()
        return next(int(line.split()[1]) for line in status.splitlines() if "VmHWM" in line)

    try:
        assert process.stdout is not None
        with raw_channel(process.stdout.readline().strip()) as channel:
            before_kb = peak_kb()
            with pytest.raises(grpc.RpcError) as rejected:
                channel.unary_unary(connection.path(connection.PULL))(
                    bytes(64 << 20), timeout=DEADLINE_S, compression=grpc.Compression.Gzip
                )
        assert rejected.value.code() is grpc.StatusCode.UNAUTHENTICATED
        assert peak_kb() - before_kb < 32 << 10
    finally:
        process.kill()
        process.communicate(timeout=DEADLINE_S)


def test_a_message_that_is_too_large_is_an_error_and_not_the_end_of_the_shard(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    limit = ("grpc.max_receive_message_length", 100_000)
    options = [option for option in connection.SERVER_OPTIONS if option[0] != limit[0]]
    monkeypatch.setattr(data_server, "SERVER_OPTIONS", (*options, limit))
    with serve(ConcurrentShard(make())) as server, closing(remote(server)) as handle:
        with pytest.raises(ShapeError, match="use smaller batches"):
            handle.pull({"linear": np.arange(100_000, dtype=np.uint64)})
        assert not handle.is_unavailable
        assert handle.push(make_push(1, 0, 10)).applied
