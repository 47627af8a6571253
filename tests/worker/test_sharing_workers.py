"""Window release and sampling in a worker that trains on part of the stream."""

from unittest.mock import Mock

import pytest

from tests.e2e.training.test_many_workers import shared_user
from trilith.base.clock import ManualClock
from trilith.model.pipeline import Pipeline
from trilith.ps.client import RoutingClient
from trilith.ps.shard.alignment import Membership, Window
from trilith.ps.shard.shard import Shard
from trilith.worker.learner_factory import LearnerFactory
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.pacing import choose_pacing, windows
from trilith.worker.reporting.heartbeat import Assignment


@pytest.mark.parametrize(
    "window", [Window(5), Window(5, has_barrier=True), Window(5, batch_size=8)]
)
def test_the_next_window_is_requested_once_the_batch_has_read_its_state(monkeypatch, window):
    monkeypatch.setattr(windows, "_TRAINER_WAIT_S", 0)
    shard, member = Mock(), Membership(("p",), 2, 0, None, None, 15.0)
    shard.align.return_value = window
    aligned = windows.Windows(shard, 1, member, ManualClock(), is_over=lambda: True)
    aligned._wait_for_window([5], 5)
    aligned.advance("prepared")
    assert aligned._wait_for_window([6], 6) is None
    aligned.advance("read")
    assert aligned._wait_for_window([6], 6) == window
    assert aligned.may_push()
    assert [call.args[0].state for call in shard.align.call_args_list] == ["waiting"] * 2


@pytest.mark.parametrize(("in_job", "members", "share"), [(1, 1, 1), (4, 1, 0.25), (1, 8, 0.125)])
def test_output_stages_know_the_workers_share(in_job, members, share):
    plan = shared_user([5], "explode")[0].plan(64)
    model, parts = plan.make_model(), plan.parts()
    settings, stages = plan.train, StageTimer(ManualClock())
    own = Assignment(1, ("p",), {}, partitions_in_job=in_job, members=members)
    client = RoutingClient([Shard(plan.shards[0])])
    pacing = choose_pacing(Mock(assignment=own), parts, settings, stages)(client, lambda: False)
    LearnerFactory(model, parts, settings, stages).make_learner(client, 1, pacing)
    assert {stage.stream_share for stage in Pipeline.from_model(model).outputs} == {share}
