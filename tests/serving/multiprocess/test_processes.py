"""What the processes of one replica share: messages, the port, rows, and figures."""

from __future__ import annotations

import os
import threading
from typing import TYPE_CHECKING
from unittest.mock import MagicMock

import numpy as np
import pytest

from tests.serving.world import MODEL, TABLE, TABLE_SPEC, block, fids_of
from trilith.base.clock import ManualClock
from trilith.base.process_channel import ProcessChannel
from trilith.base.rpc.listening import PortUnavailableError
from trilith.serving.config import ServingConfig
from trilith.serving.multiprocess.early_fork import take_fork_server, try_early_fork_server
from trilith.serving.multiprocess.merged_metrics import MergedMetrics
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.multiprocess.shared_model import AttachedRows, describe_shared_shards
from trilith.serving.multiprocess.shared_port import SharedPort, is_port_serving
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import ServingTable, TableStores
from trilith.serving.server.metrics import ServingMetrics

if TYPE_CHECKING:
    from trilith.serving.replica.shard_set import ShardSet


def test_message_carries_arrays_and_file_descriptors() -> None:
    ours, end = ProcessChannel.pair()
    theirs = ProcessChannel(end)
    read, write = os.pipe()
    sent = {"empty": np.empty(0), "numbers": np.arange(100_000, dtype=np.float32), "text": "ä"}
    assert ours.send(sent, [write])
    received, [file] = theirs.receive()
    np.testing.assert_equal(received, sent)
    received["numbers"][0] = 7  # seen by the receiver alone
    os.write(file, b"x")
    assert os.read(read, 1) == b"x"
    ours.shutdown()
    with pytest.raises(EOFError):
        theirs.receive()
    with pytest.raises(OSError, match="pipe"):
        theirs.send(1)
    theirs.shutdown()
    for descriptor in (read, write, file):
        os.close(descriptor)


@pytest.mark.parametrize(
    ("hang_timeout_s", "is_warming_up", "killed_after_s"),
    [(5.0, False, 5.0), (120.0, False, 120.0), (5.0, True, 30.0), (120.0, True, 120.0)],
)
def test_unresponsive_process_is_killed_after_the_configured_timeout(
    hang_timeout_s: float, is_warming_up: bool, killed_after_s: float
) -> None:
    clock, process = ManualClock(), MagicMock(heard_s=0.0, is_warming_up=is_warming_up)
    began_s = clock.monotonic_s()
    replica = Replica(MODEL, {TABLE: TableStores(ServingTable(TABLE_SPEC, 7), shared=True)}, clock)
    config = ServingConfig(hang_timeout_s=hang_timeout_s)
    server = MultiprocessServer(MagicMock(replica=replica), clock, config)
    server._instances[0].process = process
    server._ports = MagicMock(number=lambda _: 1)
    server._changed.wait_for = lambda _, seconds: process.kill.called or clock.advance_s(seconds)
    server._kill_hung_processes()
    assert clock.monotonic_s() - began_s == pytest.approx(killed_after_s, abs=0.5)


def test_slow_receiver_does_not_block_the_sender() -> None:
    ours, end = ProcessChannel.pair()
    with end:
        sent = 0
        while ours.send(sent, wait=False):
            sent += 1
            assert sent < 10_000
        assert ProcessChannel(end).receive() == (0, [])
    ours.shutdown()


@pytest.mark.system
def test_process_with_running_threads_is_not_forked() -> None:
    """Threads, and gRPC's are some, do not survive it: whoever holds a lock then would hold it for ever."""
    over = threading.Event()
    thread = threading.Thread(target=over.wait)
    thread.start()
    try:
        assert not try_early_fork_server()
        assert take_fork_server() is None
    finally:
        over.set()
        thread.join()


@pytest.mark.system
def test_a_port_is_shared_by_the_processes_of_one_replica_only() -> None:
    first = SharedPort("127.0.0.1", 0)
    with pytest.raises(PortUnavailableError, match="another replica"):
        SharedPort("127.0.0.1", first.port)
    assert not is_port_serving("127.0.0.1", first.port)
    first.mark_ready()
    assert is_port_serving("127.0.0.1", first.port)
    # As while its process dies: its own children do not take it for its successor.
    assert not is_port_serving("127.0.0.1", first.port, not_by=os.getpid())
    first.release()
    assert not is_port_serving("127.0.0.1", first.port)
    SharedPort("127.0.0.1", first.port).release()


def test_shared_memory_rows_match_the_replica_and_reflect_its_updates() -> None:
    stores = {TABLE: TableStores(ServingTable(TABLE_SPEC, 7), shared=True)}
    replica = Replica(MODEL, stores, ManualClock())
    sets: list[ShardSet] = []
    replica.set_change_listener(sets.append)
    replica.apply(block(1))
    reader = AttachedRows()
    reported, files = describe_shared_shards(sets[-1])
    attached = reader.shard_set(reported, files)
    fids = fids_of(60)

    def assert_equal() -> None:
        found, missing = attached.read(TABLE, fids)
        expected = replica.read({TABLE: fids})
        np.testing.assert_array_equal(found, expected.rows[TABLE])
        assert missing == expected.unknown[TABLE] == 20

    assert_equal()
    replica.apply(block(2))
    assert_equal()
    # An ordinary block needs no new memory, a base does.
    reported, _ = describe_shared_shards(sets[-1])
    attached = reader.shard_set(reported, {})
    assert attached.shards[0] is not None
    assert attached.shards[0].version.epoch == 2
    replica.apply(block(3, base=True))
    reported, files = describe_shared_shards(sets[-1])
    attached = reader.shard_set(reported, files)
    assert_equal()


def test_per_process_counters_are_summed_and_survive_process_exit() -> None:
    replica = Replica(MODEL, {}, ManualClock())
    merged = MergedMetrics(ServingMetrics(replica).registry)
    servers = [ServingMetrics(replica) for _ in range(2)]
    for number, server in enumerate(servers):
        server.observe_call("Predict", "OK", 0.003)
        server.observe_prediction(10, {"rows": 2})
        merged.update_process(number, list(server.registry.collect()))
    merged.retire_process(1)
    merged.update_process(1, list(servers[1].registry.collect()))

    def value(name: str, **labels: str) -> float | None:
        return merged.registry.get_sample_value(name, labels)

    assert value("trilith_serving_requests_total", method="Predict", code="OK") == 3
    assert value("trilith_serving_latency_seconds_bucket", method="Predict", le="0.005") == 3
    assert value("trilith_serving_latency_seconds_bucket", method="Predict", le="0.001") == 0
    assert value("trilith_serving_candidates_sum") == 30
    assert value("trilith_serving_unknown_fids_total", table="rows") == 6
    assert value("trilith_replica_ready") == 0
