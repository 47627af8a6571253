"""The guard's choice of the last good checkpoint, its rollback, and its saved baseline."""

from types import SimpleNamespace

import pytest

from tests.cluster.coordinator.world import NEVER_S
from tests.simulation.guard import ScriptedGuard
from trilith.base.errors import OperationCancelledError
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.ps.store.names import GUARD, MANIFESTS
from trilith.worker.guard.settings import GuardSection


@pytest.fixture
def started(make_world, monkeypatch):
    """Return a function that starts a job whose guard steps only when the test says so."""
    monkeypatch.setattr(ScriptedGuard, "run", lambda _: None)

    def start(**settings):
        world = make_world(
            lengths={"p": 99},
            checkpoint_every_s=NEVER_S,
            has_guard=True,
            shards=1,
            batch_size=1,
            pace_s=0.01,
            **settings,
        )
        world.stream.limit = 0
        world.start()
        return world, world.target._guard

    return start


def step_at(world, guard, offset):
    """Commit a checkpoint at an offset, whose window is a fifth of it, and let the guard see it."""
    world.train_to(offset)
    at = world.coordinator.checkpoints.commit_all().at
    guard.step()
    return at


def test_guard_reverts_to_the_newest_checkpoint_before_the_last_good_window(started):
    world, guard = started()
    made = [step_at(world, guard, offset) for offset in (5, 10, 12, 15, 17)]
    world.cluster.has_bad_data = True
    step_at(world, guard, 20)
    assert world.coordinator.job.publishing.checkpoint == made[2]
    assert (guard.status().state, guard.status().epoch) == ("holding", 0)  # no replica serves it


@pytest.mark.parametrize(("last_good", "index"), [(2, 0), (4, 0), (5, 3), (7, 5)])
def test_guard_keeps_oldest_and_three_newest_checkpoints_if_windows_are_late(
    started, last_good, index
):
    world, guard = started()
    guard._windows.take_closed_windows = lambda _: []
    made = [step_at(world, guard, 5 * window) for window in range(1, 7)]
    guard._windows.take_closed_windows = lambda _: [(last_good, None)]
    guard.step()
    world.cluster.has_bad_data = True
    guard.step()
    assert world.coordinator.job.publishing.checkpoint == made[index]


def test_guard_rolls_back_again_only_if_the_data_turns_bad_again(started):
    world, guard = started(rolls_back=True)
    good, *_ = (step_at(world, guard, offset) for offset in (5, 10))
    for offset in (20, 30):
        world.cluster.has_bad_data = True
        step_at(world, guard, offset)
        assert world.newest().positions == {"p": offset}
        world.cluster.has_bad_data = False
        guard.step()
        assert f"to {good.epoch}, skipping {offset - 5} records" in world.messages[-1]
        assert (world.newest().skips, guard.status().state) == ({"p": ((5, offset),)}, "holding")
    guard.step()
    assert world.messages[-1] == "guard: publishing resumes: the data is normal again"
    assert sum("rolled back" in message for message in world.messages) == 2


def test_a_stop_cancels_the_guards_rollback_and_the_next_run_performs_it(started):
    world, guard = started(rolls_back=True)
    for offset in (5, 10):
        step_at(world, guard, offset)
    world.cluster.has_bad_data = True
    step_at(world, guard, 20)
    world.cluster.has_bad_data = False
    coordinator = world.coordinator
    steps = []

    def step_during_the_stop(name, _):
        if name.startswith(MANIFESTS) and not steps:
            steps.append(world.in_background(guard.step))

    world.train_to(None)
    world.cluster.store.observers.append(step_during_the_stop)
    coordinator.stop(to_end=True)
    with pytest.raises(OperationCancelledError, match="the job is stopping"):
        steps[0].result()
    assert coordinator.is_finished
    assert (world.newest().positions, world.newest().skips) == ({"p": 99}, {})

    world.start()
    world.target._guard.step()
    assert world.newest().skips == {"p": ((5, 99),)}


def test_resuming_publishing_drops_a_rollback_that_waits_for_another_operation(started):
    world, guard = started(rolls_back=True)
    for offset in (5, 10):
        step_at(world, guard, offset)
    world.cluster.has_bad_data = True
    step_at(world, guard, 20)
    world.cluster.has_bad_data = False
    operations = world.coordinator.operations

    with operations.turn:
        step = world.in_background(guard.step)
        world.until(operations.list_running, "the rollback waits")
        world.target.resume("publishing")
    step.result()
    guard.step()
    assert (world.newest().skips, guard.status().state) == ({}, "watching")


def test_operator_can_resume_publishing_while_the_data_is_still_anomalous(started):
    world, guard = started()
    world.cluster.has_bad_data = True
    guard.step()
    assert "replicas keep their current weights: bad data" in world.messages[-1]
    world.target.resume("publishing")
    guard.step()
    assert world.messages[-1] == "guard: publishing resumes: an operator resumed it"
    assert (world.cluster.has_bad_data, guard.status().state) == (False, "watching")


def test_baseline_is_saved_every_minute_and_each_failure_is_reported_once(started):
    world, scripted = started()
    store, saved_s = world.cluster.store, []
    store.write(GUARD, [b"damaged"])
    store.observers.append(
        lambda name, _: name == GUARD and saved_s.append(world.scheduler.monotonic_s())
    )
    guard = PublishingGuard(world.coordinator, GuardSection())
    assert "starting with a new baseline" in world.messages[-1]
    now_s = 0.0
    guard._job = SimpleNamespace(
        **{name: getattr(scripted._job, name) for name in ("plan", "store", "notify")},
        clock=SimpleNamespace(monotonic_s=lambda: now_s),
    )
    for now_s, saves in ((10.0, 1), (69.9, 1), (70.0, 2), (71.0, 2)):  # noqa: B007
        guard._save_baseline()
        assert len(saved_s) == saves
    for store.is_full in (True, True, False, True):
        guard._save_baseline(at_once=True)
    assert sum("cannot save the baseline" in message for message in world.messages) == 2
