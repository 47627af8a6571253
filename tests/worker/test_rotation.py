"""One worker of a rotation, with scripted shards."""

from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.ingest.errors import SourceError
from trilith.ps.messages import Push, PushReceipt, Rotation
from trilith.ps.shard.handle import CompletedCall
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.pacing.turns import RotationMember, Turns
from trilith.worker.stream.micro_batch import MicroBatch

BATCH = MicroBatch(0, 5, ("p",), (0,), None, places=None, columns=None, event_ts_us=None)


def shard(is_early):
    """Return a shard whose rotation ends as soon as the worker has to wait."""

    def begin_push(push):
        return CompletedCall(PushReceipt(applied=False, is_early=is_early(push.turn)))

    rotations = [Rotation(1, 0, 2, is_over, {}) for is_over in (False, True)]
    return Mock(begin_push=begin_push, meet=Mock(side_effect=rotations))


@pytest.fixture
def member():
    stream = Mock(states=[], batches=0, ledger=Mock(positions={}), assignment=Mock(members=2))
    return RotationMember(stream, StageTimer(ManualClock()), max_wait_s=1.0)


def test_worker_reports_a_read_error_without_waiting_for_its_own_batch(member):
    def train(client):
        next(client.select(iter([BATCH])))
        raise SourceError("p", 0, "damaged")

    with pytest.raises(SourceError, match="damaged"):
        Turns(member, lambda: None).run(Mock(shards=[shard(lambda turn: turn.after != 0)]), train)


@pytest.mark.parametrize("is_partly_applied", [False, True])
def test_push_that_no_shard_applied_is_left_to_the_next_rotation(member, is_partly_applied):
    def train(client):
        client.push(Push(next(client.select(iter([BATCH]))).spans, 0))

    shards = [shard(lambda _: not is_partly_applied), shard(lambda _: True)]
    assert not Turns(member, lambda: None).run(Mock(shards=shards), train)
    assert member.stream.forget_uncertain_pushes.called != is_partly_applied
