"""Rounds of frames give the results of direct calls, and cost each shard one frame."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.ps.exchange.test_frames import is_bit_identical, pushes
from tests.ps.net.frames import decoded, received
from tests.ps.net.loopback import LoopbackShard
from tests.ps.net.served import EVERYTHING
from tests.ps.shards import SPEC, make_push
from trilith.base.errors import CorruptMessageError, PositionGapError
from trilith.ps.client import RoutingClient
from trilith.ps.exchange import messages
from trilith.ps.exchange.frames import Frame, write_frame
from trilith.ps.exchange.scattering import Request, Scattering
from trilith.ps.messages import Origin
from trilith.ps.routing import DirectShards
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard


def clients(shards):
    """Return a client that calls its shards, and one that sends them frames."""
    specs = specs_by_shard(SPEC, shards)
    linked = [LoopbackShard(Shard(spec), shards) for spec in specs]
    return RoutingClient([*map(Shard, specs)]), RoutingClient(linked)


class Recording:
    def begin_push(self, push):
        self.push = push


def without_empty_tables(push):
    rows = {key: part for key, part in push.rows.items() if len(part.fids)}
    state = {key: part for key, part in push.state.items() if len(part.fids)}
    return replace(push, rows=rows, state=state)


@given(pushes(), st.integers(2, 5))
def test_the_kernels_divide_a_push_as_numpy_does(push, shards):
    push = replace(push, origin=Origin(tuple(range(7, 7 + shards)), 0.5, 3))
    dense = {shards - 1: push.dense}
    expected = [Recording() for _ in range(shards)]
    DirectShards(expected).begin_push(push, dense, None)

    request = Request(messages.encode_push(push), dense, push.origin.versions, is_for_all=True)
    frames = Scattering([request], shards).write_frames(range(shards))
    for frame, shard in zip(frames, expected, strict=True):
        found = messages.decode_push(*decoded(frame))
        assert is_bit_identical(without_empty_tables(found), shard.push)


@given(st.integers(1, 9), st.integers(0, 120), st.booleans())
def test_a_pull_through_frames_equals_a_direct_one(shards, count, dense):
    direct, linked = clients(shards)
    wanted = {key: fids[::-1][:count] for key, fids in EVERYTHING.items()}
    for step in range(2):
        push = make_push(step, 10 * step, 10 * step + 10)
        assert linked.push(push) == direct.push(push)
    found, expected = (
        client.begin_pull(wanted, dense=dense).result() for client in (linked, direct)
    )
    assert is_bit_identical(found, expected)


@pytest.mark.parametrize("shards", [1, 4])
def test_the_requests_of_a_client_and_its_clone_share_one_frame_in_order(shards):
    direct, linked = clients(shards)
    push = make_push(1, 0, 10)
    with linked.coalesce_requests():
        before = linked.begin_pull(EVERYTHING, dense=False)
        with linked.coalesce_requests():
            receipt = linked.begin_push(push)
        assert not any(shard.frames for shard in linked.shards)
        after = linked.clone().pull(EVERYTHING)

    assert [len(shard.frames) for shard in linked.shards] == [1] * shards
    assert is_bit_identical(dict(before.result().rows), direct.pull(EVERYTHING))
    assert receipt.result() == direct.push(push)
    assert is_bit_identical(after, direct.pull(EVERYTHING))


def test_a_pull_of_rows_alone_reaches_only_their_owners():
    _, linked = clients(8)
    linked.pull({"linear": EVERYTHING["linear"][:1]})
    assert sum(len(shard.frames) for shard in linked.shards) == 1


def test_one_shards_rejection_is_raised():
    _, linked = clients(3)
    linked.shards[1].shard.push(replace(make_push(1, 0, 5), rows={}, dense={}))
    with pytest.raises(PositionGapError):
        linked.push(make_push(1, 0, 10))


def with_changed_rows(change):
    def respond(response):
        pulled = messages.decode_pulled(*Frame(response).messages())
        pulled = replace(pulled, rows=change(pulled.rows), row_kinds={})
        return received(write_frame([messages.encode_pulled(pulled)]))

    return respond


@pytest.mark.parametrize(
    "change",
    [
        lambda rows: {key: part[1:] for key, part in rows.items()},
        lambda rows: {key: np.tile(part, (2, 1)) for key, part in rows.items()},
        lambda rows: {key: np.tile(part, 1 + len(part) % 2) for key, part in rows.items()},
        lambda rows: dict(reversed(rows.items())),
        lambda _: {},
    ],
    ids=["fewer rows", "more rows", "other widths", "other order", "no tables"],
)
def test_responses_that_do_not_fit_the_request_never_reach_a_kernel(change):
    _, linked = clients(5)
    for shard in linked.shards:
        shard.change = with_changed_rows(change)
    with pytest.raises(CorruptMessageError):
        linked.pull(EVERYTHING)
