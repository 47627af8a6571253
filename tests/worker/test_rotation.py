"""One worker of a rotation, with scripted shards."""

from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.ingest.errors import SourceError
from trilith.ps.messages import Push, PushReceipt, Rotation
from trilith.ps.shard.handle import CompletedCall
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.pacing.turns import Turns
from trilith.worker.stream.micro_batch import MicroBatch

BATCH = MicroBatch(0, 5, ("p",), (0,), None, places=None, columns=None, event_ts_us=None)


def shard(is_early):
    """Return a shard whose rotation ends as soon as the worker has to wait."""

    def begin_push(push):
        return CompletedCall(PushReceipt(applied=False, is_early=is_early(push.turn)))

    rotations = [Rotation(1, 0, 2, is_over, {}) for is_over in (False, True)]
    return Mock(begin_push=begin_push, meet=Mock(side_effect=rotations))


@pytest.fixture
def stream():
    return Mock(states=[], batches=0, ledger=Mock(positions={}), assignment=Mock(members=2))


@pytest.fixture
def turns(stream):
    return Turns(stream, Mock(max_wait_s=1.0), StageTimer(ManualClock()))


def test_worker_reports_a_read_error_without_waiting_for_its_own_batch(turns):
    def train(client):
        next(client.select(iter([BATCH])))
        raise SourceError("p", 0, "damaged")

    with pytest.raises(SourceError, match="damaged"):
        turns.run(Mock(shards=[shard(lambda turn: turn.after != 0)]), train, lambda: None)


@pytest.mark.parametrize("is_partly_applied", [False, True])
def test_push_that_no_shard_applied_is_left_to_the_next_rotation(turns, stream, is_partly_applied):
    def train(client):
        client.push(Push(next(client.select(iter([BATCH]))).spans, 0))

    shards = [shard(lambda _: not is_partly_applied), shard(lambda _: True)]
    assert not turns.run(Mock(shards=shards), train, lambda: None)
    assert stream.forget_uncertain_pushes.called != is_partly_applied
