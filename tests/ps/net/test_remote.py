"""A shard elsewhere is as one here: same bits, same errors, same order."""

from __future__ import annotations

import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.net.frames import decoded
from tests.ps.net.served import (
    DEADLINE_S,
    EVERYTHING,
    TOKEN,
    ConcurrentShard,
    calls_of,
    remote,
    serve,
)
from tests.ps.shards import SPEC, make_push, make_shard
from trilith.base.clock import SystemClock
from trilith.base.errors import (
    NonFiniteGradientError,
    NotLeadingError,
    PositionGapError,
    ShapeError,
    StaleGenerationError,
    TableFullError,
    UnknownTableError,
)
from trilith.ps.client import RoutingClient
from trilith.ps.messages import Push, RowGradients
from trilith.ps.net.access import DataAccess
from trilith.ps.net.data_server import ShardDataServer
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from trilith.ps.net.remote import RemoteShard

pytestmark = pytest.mark.system


@given(shards=st.integers(1, 3), seed=st.integers(0, 2**32 - 1), steps=st.integers(1, 6))
@settings(max_examples=12)
def test_remote_and_local_shards_train_bit_identically(shards: int, seed: int, steps: int) -> None:
    here = [Shard(spec) for spec in specs_by_shard(SPEC, shards)]
    held = [ConcurrentShard(Shard(spec), shards) for spec in specs_by_shard(SPEC, shards)]
    with ExitStack() as ends:
        handles = []
        for number, data in enumerate(held):
            server = ends.enter_context(serve(data))
            handles.append(ends.enter_context(closing(remote(server, number, shards))))
        near, far = RoutingClient(here), RoutingClient(handles)
        for step in range(steps):
            push = make_push(seed, step * 10, step * 10 + 10)
            assert far.push(push) == near.push(push)
            expected = near.begin_pull(EVERYTHING, dense=True).result()
            found = far.begin_pull(EVERYTHING, dense=True).result()
            assert list(found.rows) == list(expected.rows)
            assert found.dense.keys() == expected.dense.keys()
            for name, rows in expected.rows.items():
                assert found.rows[name].tobytes() == rows.tobytes()
            for name, value in expected.dense.items():
                assert found.dense[name].tobytes() == value.tobytes()
            assert far.positions() == near.positions()
        assert far.pull(EVERYTHING)["factors"].tobytes() == (
            near.pull(EVERYTHING)["factors"].tobytes()
        )
        assert far.pull_dense().keys() == near.pull_dense().keys()
    assert [data.shard.digest() for data in held] == [shard.digest() for shard in here]


def test_client_pulls_rows_and_dense_variables_in_one_request_per_shard() -> None:
    held = [ConcurrentShard(Shard(spec), 2) for spec in specs_by_shard(SPEC, 2)]
    with ExitStack() as ends:
        handles = [
            ends.enter_context(closing(remote(ends.enter_context(serve(data)), number, 2)))
            for number, data in enumerate(held)
        ]
        RoutingClient(handles).begin_pull(EVERYTHING, dense=True).result()
    assert [data.requested for data in held] == [["pull"], ["pull"]]


def test_pulled_arrays_are_owned_by_the_caller(handle: RemoteShard) -> None:
    pulled = handle.begin_pull(EVERYTHING, dense=True).result()
    for array in (*pulled.rows.values(), *pulled.dense.values()):
        array[...] = 7
    again = handle.pull(EVERYTHING)
    assert not (again["factors"] == 7).any()


def test_in_flight_pushes_are_applied_in_submission_order(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    pushes = [make_push(3, k * 10, k * 10 + 10) for k in range(40)]
    in_flight = [handle.begin_push(push) for push in pushes]
    # Collected elsewhere, and the last first.
    receipts: list[object] = []
    collecting = threading.Thread(
        target=lambda: receipts.extend(future.result() for future in reversed(in_flight))
    )
    collecting.start()
    collecting.join(DEADLINE_S)
    assert [push.spans for push in held.pushed] == [push.spans for push in pushes]
    reference = make_shard()
    assert receipts == [reference.push(push) for push in pushes][::-1]
    assert held.shard.digest() == reference.digest()


def test_concurrent_senders_keep_per_partition_order(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    partitions = [f"p{k}" for k in range(4)]

    def work(partition: str) -> None:
        ends = [handle.begin_push(make_push(k, k, k + 1, partition=partition)) for k in range(25)]
        assert all(future.result().applied for future in ends)

    threads = [threading.Thread(target=work, args=(partition,)) for partition in partitions]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_S)
    assert held.positions() == dict.fromkeys(partitions, 25)
    for partition in partitions:
        begins = [s.begin for p in held.pushed for s in p.spans if s.partition == partition]
        assert begins == list(range(25))


def test_a_push_of_several_partitions_arrives_whole(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    spans = (Span("p", 0, 10), Span("q/ä", 0, 3))
    push = replace(make_push(1, 0, 10), spans=spans)
    assert handle.push(push).applied
    assert not handle.push(push).applied
    assert [push.spans for push in held.pushed] == [spans, spans]
    assert handle.positions() == {"p": 10, "q/ä": 3}
    with pytest.raises(PositionGapError) as raised:
        handle.push(replace(push, spans=(Span("p", 10, 20), Span("q/ä", 0, 3))))
    assert (raised.value.partition, raised.value.expected) == ("q/ä", 3)
    assert handle.positions() == {"p": 10, "q/ä": 3}


def test_a_bundled_pull_shares_the_round_trip_of_a_push_and_sees_its_result(
    handle, monkeypatch
) -> None:
    frames, send = [], handle.send_frame
    monkeypatch.setattr(handle, "send_frame", lambda frame: frames.append(frame) or send(frame))
    client, expected = RoutingClient([handle]), make_shard()
    with client.coalesce_requests():
        push = client.begin_push(make_push(1, 0, 10))
        pull = client.begin_pull(EVERYTHING, dense=True)
    assert push.result() == expected.push(make_push(1, 0, 10))
    assert (pull.result().rows["factors"] == expected.pull(EVERYTHING)["factors"]).all()
    with client.coalesce_requests():
        alone = client.begin_push(make_push(1, 10, 20))
    assert alone.result().applied
    assert [len(decoded(frame)) for frame in frames] == [2, 1]


def test_a_rejection_fails_its_whole_frame_but_leaves_the_shard_available(handle) -> None:
    with RoutingClient([handle]).coalesce_requests():
        push = handle.begin_push(make_push(1, 0, 10))
        pull = handle.begin_pull({"nobody": EVERYTHING["linear"]}, dense=True)
    for call in (push, pull):
        with pytest.raises(UnknownTableError):
            call.result()
    assert not handle.is_unavailable
    assert not handle.push(make_push(1, 0, 10)).applied


@pytest.mark.parametrize("encrypt", [False, True])
def test_frames_larger_than_the_socket_buffers_pass_in_both_directions(held, encrypt) -> None:
    tls = DataAccess.generate(SystemClock(), encrypt=encrypt).tls
    fids = {"factors": np.arange(1_500_000, dtype=np.uint64)}
    with (
        ShardDataServer(held, token=TOKEN, tls=tls) as server,
        closing(remote(server, tls=tls)) as handle,
    ):
        pulls = [handle.begin_pull(fids, dense=True) for _ in range(2)]
        assert handle.push(make_push(1, 0, 10)).applied
        expected = make_shard().pull(fids)["factors"]
        assert all(np.array_equal(pull.result().rows["factors"], expected) for pull in pulls)


def test_large_pulled_rows_are_writable(handle) -> None:
    fids = {"factors": np.arange(20_000, dtype=np.uint64)}
    rows = handle.pull(fids)["factors"]
    rows -= make_shard().pull(fids)["factors"]
    assert not rows.any()


def test_arrays_can_be_reused_once_a_push_has_started(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    held.gate.clear()
    push, expected = make_push(1, 0, 10), make_shard()
    expected.push(push)
    in_flight = handle.begin_push(push)
    for part in push.rows.values():
        part.grads[...] = 9
    held.gate.set()
    in_flight.result()
    assert held.shard.digest() == expected.digest()


def test_rejected_push_fails_only_the_pushes_queued_behind_it(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    held.gate.clear()
    good = handle.begin_push(make_push(1, 0, 10))
    rejected = handle.begin_push(make_push(1, 20, 30))
    behind = handle.begin_push(make_push(1, 10, 20))
    held.gate.set()
    assert good.result().applied
    for in_flight in (rejected, behind):
        with pytest.raises(PositionGapError) as raised:
            in_flight.result()
        assert (raised.value.expected, raised.value.begin) == (10, 20)
    assert held.positions() == {"p": 10}
    assert handle.push(make_push(1, 10, 20)).applied


def test_shard_rejections_are_raised_with_their_original_type(
    held: ConcurrentShard, handle: RemoteShard
) -> None:
    fids = np.arange(3, dtype=np.uint64)
    counts = np.ones(3, np.uint32)
    with pytest.raises(UnknownTableError) as unknown:
        handle.pull({"nobody": fids})
    assert unknown.value.known == ["factors", "linear"]
    with pytest.raises(UnknownTableError):
        RoutingClient([handle]).pull({"nobody": fids})
    wide = RowGradients(fids, np.ones((3, 2), np.float32), counts)
    with pytest.raises(ShapeError):
        handle.push(Push((Span("p", 0, 1),), 0, rows={"linear": wide}))
    bad = RowGradients(fids, np.full((3, 1), np.nan, np.float32), counts)
    with pytest.raises(NonFiniteGradientError):
        handle.push(Push((Span("p", 0, 1),), 0, rows={"linear": bad}))
    with pytest.raises(NonFiniteGradientError):
        handle.push(Push((Span("p", 0, 1),), 0, dense={"b": np.full(4, np.inf, np.float32)}))
    many = np.arange(2_000, dtype=np.uint64)
    full = RowGradients(many, np.ones((2_000, 1), np.float32), np.ones(2_000, np.uint32))
    with pytest.raises(TableFullError) as rejected:
        handle.push(Push((Span("p", 0, 1),), 0, rows={"linear": full}))
    assert (rejected.value.table, rejected.value.capacity_rows) == ("linear", 500)
    assert handle.positions() == {}
    assert held.shard.digest() == make_shard().digest()


def test_fence_rejects_former_partition_owners(held: ConcurrentShard, handle: RemoteShard) -> None:
    client = RoutingClient([handle])
    client.fence({"p": 5, "q": 2})
    client.fence({"p": 3})
    with pytest.raises(StaleGenerationError) as raised:
        handle.push(make_push(1, 0, 10, generation=4))
    assert (raised.value.partition, raised.value.current, raised.value.sent) == ("p", 5, 4)
    assert handle.push(make_push(1, 0, 10, generation=5)).applied
    assert client.positions_by_shard() == ({"p": 10},)


@pytest.mark.parametrize(("shard", "shards"), [(1, 2), (0, 2), (1, 1)])
def test_request_to_the_wrong_shard_is_rejected(
    server: ShardDataServer, shard: int, shards: int
) -> None:
    with closing(remote(server, shard, shards)) as handle:
        for call in calls_of(handle):
            with pytest.raises(NotLeadingError):
                call()
