"""A restart or a canceled rollback does not change how a hold ends. These tests use the real anomaly detector."""

from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import numpy as np
import pytest

from tests.cluster.coordinator.world import NEVER_S
from tests.simulation.guard import ScriptedGuard
from trilith.base.errors import OperationCancelledError, StoreUnavailableError
from trilith.base.reasons import Reason, ReasonCode
from trilith.cluster.coordinator.operations import guard_rollback, stream_watch
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.cluster.coordinator.operations.live_model import LiveModelWatch
from trilith.cluster.coordinator.operations.skip_watch import SkipWatch
from trilith.cluster.coordinator.operations.trainer_guard import TrainerGuard
from trilith.model.batch import Batch, FidColumn
from trilith.ps.store.removals.skips import SkipHistory
from trilith.worker.guard.observation import Observation, ObservedColumns
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.windows import GuardWindows

# The model trains on these offsets while the data is bad.
BAD_RECORDS = {"p": ((5, 20),)}


class GuardedJob:
    """A simulated job whose guard has finished its warm-up. The test supplies each guard window."""

    def __init__(
        self,
        make_world,
        monkeypatch,
        on_alarm="roll_back",
        window_examples=400,
        has_checkpoint=True,
    ):
        monkeypatch.setattr(ScriptedGuard, "run", lambda _: None)
        monkeypatch.setattr(GuardWindows, "take_closed_windows", self._take_closed_windows)
        self.world = make_world(
            lengths={"p": 99},
            checkpoint_every_s=NEVER_S,
            has_guard=True,
            rolls_back=on_alarm == "roll_back",
            shards=1,
            batch_size=1,
            pace_s=0.01,
        )
        self.world.stream.limit = 0
        plan = self.world.start().plan

        self._examples = window_examples
        self._settings = GuardSection(window_s=60.0, warm_up_s=900.0, on_alarm=on_alarm)
        self._columns = ObservedColumns.from_layout(
            plan.examples.features.layout, plan.train.metrics
        )
        self._observer = StreamObserver(self._columns, self._settings, count(0.0, 60.0).__next__)
        self._numbers = count(1)
        self._closed = []

        if has_checkpoint:
            self.train_to(5)
        self.guard = PublishingGuard(self.world.coordinator, self._settings)
        assert self.close_windows("good", 80)[-1] == "watching"

    def train_to(self, offset):
        self.world.train_to(offset)
        self.world.coordinator.checkpoints.commit_all()

    def restart(self, guard_class=PublishingGuard):
        self.world.coordinator.stop()
        self.guard = guard_class(self.world.start(), self._settings)

    def close_windows(self, kind, windows):
        """Close guard windows of good, bad, mispredicted or no data, and return the guard's state after each."""
        states = []
        for _ in range(windows):
            self.close_windows_in_one_step(kind)
            status = self.guard.status()
            states.append(status and status.state)
        return states

    def close_windows_in_one_step(self, *kinds):
        """Close several guard windows together, as a job does that reads a backlog."""
        for kind in kinds:
            number = next(self._numbers)
            self._closed.append((number, self._observe(number, kind)))
        self.guard.step()

    def train_on_bad_data(self):
        self.train_to(20)
        assert self.close_windows("bad", 8)[-1] == "holding"

    def roll_back_as_operator(self, skips):
        good = self.world.coordinator.job.publishing.checkpoint
        self.world.target.rollback(good.epoch, skips, dry_run=False)

    def receive_change(self, change):
        """Adopt another job's change of the skipped ranges. `change` maps a history and a time to a new history."""
        job = self.world.coordinator.job
        other = change(SkipHistory(author="challenger"), job.clock.now_us())
        job.skips.change(lambda history: history.merged(other))
        SkipWatch(self.world.coordinator).step()

    def cancel_rollback(self):
        operations = self.world.coordinator.operations
        with operations.turn:
            step = self.world.in_background(lambda: self.close_windows("good", 1))
            self.world.until(operations.list_running, "the rollback waits")
            operations.cancel("automatic rollback")
        with pytest.raises(OperationCancelledError):
            step.result()

    def fail_rollback(self, *, after_commit):
        roll_back = guard_rollback.roll_back

        def fail(*arguments, **options):
            if after_commit:
                roll_back(*arguments, **options)
            raise StoreUnavailableError("store", "it is down")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(guard_rollback, "roll_back", fail)
            with pytest.raises(StoreUnavailableError):
                self.close_windows("good", 1)

    def skips_after_recovery(self):
        assert self.close_windows("good", 12)[-1] == "watching"
        return self.world.newest().skips

    def _take_closed_windows(self, _):
        closed, self._closed = self._closed, []
        return closed

    def _observe(self, number, kind):
        if kind == "empty":
            return Observation.empty(self._columns)

        size = self._examples
        labels = (np.arange(size) % 4 == 0).astype(np.float32)
        predictions = 0.1 + 0.6 * labels
        if kind == "bad":
            labels = 1 - labels
        if kind == "mispredicted":
            predictions = 1 - predictions

        ids = {name: FidColumn(np.ones(size, np.uint64)) for name in self._columns.ids}
        numbers = np.zeros((size, len(self._columns.numbers)), np.float32)
        times_us = np.full(size, number * 60_000_000)
        self._observer.observe(Batch(size, ids, numbers, times_us, labels), predictions, None)
        return self._observer.snapshot().windows[number]


@pytest.fixture
def make_job(make_world, monkeypatch):
    return lambda **settings: GuardedJob(make_world, monkeypatch, **settings)


@pytest.mark.parametrize("empty_windows", [0, 2])
@pytest.mark.parametrize("interrupt", [GuardedJob.restart, GuardedJob.cancel_rollback])
def test_an_interrupted_hold_still_rolls_back(make_job, interrupt, empty_windows):
    job = make_job()
    job.train_on_bad_data()
    interrupt(job)
    job.close_windows("empty", empty_windows)
    assert job.skips_after_recovery() == BAD_RECORDS


def test_a_stalled_stream_is_not_rolled_back_after_a_restart(make_job):
    job = make_job()
    job.train_to(20)
    assert job.close_windows("empty", 3)[-1] == "holding"
    job.restart()
    assert job.skips_after_recovery() == {}


@pytest.mark.parametrize("on_alarm", ["hold", "roll_back"])
def test_windows_that_are_too_small_to_judge_do_not_end_a_restored_hold(make_job, on_alarm):
    job = make_job(on_alarm=on_alarm, window_examples=60)
    job.train_on_bad_data()
    job.restart()
    assert job.close_windows("bad", 6) == ["holding"] * 6
    assert job.world.newest().skips == {}


def test_a_restart_does_not_repeat_a_rollback(make_job):
    job = make_job()
    job.train_on_bad_data()
    job.close_windows("good", 1)
    assert job.world.newest().skips == BAD_RECORDS
    job.train_to(40)
    job.restart()
    assert job.skips_after_recovery() == BAD_RECORDS


@pytest.mark.parametrize("good_windows", [0, 12], ids=["same hold", "next hold"])
def test_a_failed_save_does_not_lose_a_rollback_after_a_stall(make_job, good_windows):
    job = make_job()
    assert job.close_windows("empty", 3)[-1] == "holding"
    job.close_windows("good", good_windows)
    job.train_to(20)
    with pytest.MonkeyPatch.context() as patch:
        outage = StoreUnavailableError("store", "it is down")
        patch.setattr(stream_watch, "encode_guard", Mock(side_effect=outage))
        assert job.close_windows("bad", 1) == ["holding"]
    job.close_windows("bad", 7)
    job.restart()
    assert job.skips_after_recovery() == BAD_RECORDS


def test_an_own_alarm_during_the_live_models_hold_survives_a_restart(make_job):
    job = make_job()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            LiveModelWatch,
            "alarm_reasons",
            lambda _: (Reason("live model b: bad", ReasonCode.LIVE_MODEL_ALARM),),
        )
        assert job.close_windows("good", 1) == ["holding"]
        job.train_on_bad_data()
    job.restart()
    assert job.skips_after_recovery() == BAD_RECORDS


def test_bad_data_of_a_run_without_replicas_is_rolled_back_at_the_end_of_a_stored_hold(make_job):
    job = make_job()
    assert job.close_windows("empty", 3)[-1] == "holding"
    job.restart(TrainerGuard)
    job.train_to(20)
    job.close_windows("bad", 8)
    job.restart()
    assert job.skips_after_recovery() == BAD_RECORDS


def test_records_that_a_rolled_back_model_mispredicts_are_removed_too(make_job):
    """A model adapts to some bad data, such as flipped labels. The end of the alarm then proves nothing."""
    job = make_job()
    job.train_on_bad_data()
    job.close_windows("good", 1)
    job.train_to(40)
    job.close_windows("mispredicted", 1)
    assert job.skips_after_recovery() == {"p": ((5, 40),)}


@pytest.mark.parametrize("guard_class", [PublishingGuard, TrainerGuard])
def test_a_stall_after_a_rollback_does_not_repeat_it(make_job, guard_class):
    job = make_job()
    job.train_on_bad_data()
    job.close_windows("good", 1)
    job.train_to(40)
    job.restart(guard_class)
    job.close_windows("empty", 3)
    job.restart()
    assert job.skips_after_recovery() == BAD_RECORDS


@pytest.mark.parametrize("guard_class", [PublishingGuard, TrainerGuard])
def test_a_later_window_of_the_same_step_does_not_hide_bad_data(make_job, guard_class):
    job = make_job()
    job.train_on_bad_data()
    job.close_windows("good", 1)
    job.restart(guard_class)
    job.train_to(40)
    job.close_windows_in_one_step("bad", "bad", "bad", "mispredicted")
    job.restart()
    assert job.skips_after_recovery() == {"p": ((5, 40),)}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("after_commit", "skipped_until"), [(False, 40), (True, 20)])
def test_a_failed_rollback_is_repeated_only_if_it_was_not_committed(
    make_job, after_commit, skipped_until, restarts
):
    job = make_job()
    job.train_on_bad_data()
    job.fail_rollback(after_commit=after_commit)
    if restarts:
        job.restart()
    job.train_to(40)
    assert job.skips_after_recovery() == {"p": ((5, skipped_until),)}
    [report] = [message for message in job.world.messages if "replicas follow" in message]
    assert f"skipping {skipped_until - 5} records" in report


def test_bad_data_after_an_interrupted_rollback_is_rolled_back_too(make_job):
    job = make_job()
    job.train_on_bad_data()
    job.fail_rollback(after_commit=True)
    job.restart()
    job.train_to(40)
    job.close_windows("bad", 3)
    assert job.skips_after_recovery() == {"p": ((5, 40),)}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("on_alarm", ["hold", "roll_back"])
def test_an_operators_rollback_replaces_that_of_the_guard(make_job, on_alarm, restarts):
    job = make_job(on_alarm=on_alarm)
    job.train_on_bad_data()
    job.roll_back_as_operator({"p": ((10, 15),)})
    if restarts:
        job.restart()
    job.train_to(40)
    assert job.skips_after_recovery() == {"p": ((10, 15),)}


def test_an_operators_rollback_replaces_one_that_waits_for_it(make_job):
    job = make_job()
    job.train_on_bad_data()
    coordinator = job.world.coordinator
    good = coordinator.job.publishing.checkpoint
    with coordinator.operations.turn:
        step = job.world.in_background(lambda: job.close_windows("good", 1))
        job.world.until(coordinator.operations.list_running, "the rollback waits")
        guard_rollback.roll_back(coordinator, good.epoch, {"p": ((10, 15),)})
    step.result()
    assert job.skips_after_recovery() == {"p": ((10, 15),)}


def test_replicas_leave_a_good_checkpoint_whose_records_an_operator_removes(make_job):
    job = make_job()
    early = job.world.newest().at
    job.train_to(10)
    job.close_windows("good", 2)
    job.train_on_bad_data()
    job.world.target.rollback(early.epoch, BAD_RECORDS, dry_run=False)
    job.close_windows_in_one_step()

    coordinator = job.world.coordinator
    assert coordinator.job.publishing.checkpoint == coordinator.rolled_back.at
    assert job.skips_after_recovery() == BAD_RECORDS


def test_a_rollback_that_trains_on_the_bad_data_again_does_not_end_the_hold(make_job):
    job = make_job(on_alarm="hold")
    job.train_on_bad_data()
    job.roll_back_as_operator({})
    job.train_to(40)
    assert job.close_windows("good", 12) == ["holding"] * 12


def test_bad_data_after_an_operators_rollback_is_rolled_back(make_job):
    job = make_job()
    job.train_on_bad_data()
    job.roll_back_as_operator({"p": ((10, 15),)})
    job.train_to(40)
    job.close_windows("bad", 3)
    assert job.skips_after_recovery() == {"p": ((5, 40),)}


@pytest.mark.parametrize("restarts", [False, True])
def test_another_jobs_range_does_not_publish_the_rest_of_an_incident(make_job, restarts):
    job = make_job()
    job.train_to(10)
    job.close_windows("bad", 1)
    job.train_on_bad_data()
    job.receive_change(lambda history, now_us: history.with_skipped({"p": ((12, 15),)}, now_us))
    if restarts:
        job.restart()
    job.train_to(20)
    assert job.skips_after_recovery() == BAD_RECORDS

    # The other job has made its own decision, so it need not go back again.
    untouched = replace(job.world.newest(), skips={"p": ((12, 15),)})
    assert job.world.coordinator.job.skips.current.trained_by(untouched) == {}


def test_another_jobs_range_may_begin_before_the_last_good_checkpoint(make_job):
    job = make_job()
    job.train_to(10)
    job.close_windows("good", 2)
    job.train_on_bad_data()
    job.receive_change(lambda history, now_us: history.with_skipped({"p": ((7, 15),)}, now_us))
    job.train_to(20)
    assert job.skips_after_recovery() == BAD_RECORDS


def test_a_guard_does_not_skip_records_that_another_job_has_accepted(make_job):
    job = make_job()
    job.receive_change(lambda history, now_us: history.with_kept({"p": ((8, 18),)}, now_us))
    job.train_on_bad_data()
    assert job.close_windows("good", 12) == ["holding"] * 12
    assert job.world.newest().skips == {}
    assert "accepted or lifted" in job.guard.problems()[0].text


def test_an_acceptance_is_recorded_and_does_not_delay_the_next_rollback(make_job):
    job = make_job()
    good = job.world.newest()
    job.train_on_bad_data()
    job.guard.accept_alarm()
    job.close_windows("good", 1)
    history = job.world.coordinator.job.skips.current
    assert history.lifted_between(good, job.world.newest()) == BAD_RECORDS

    job.train_to(40)
    job.close_windows("mispredicted", 1)
    assert job.skips_after_recovery() == {"p": ((20, 40),)}


def test_the_guard_does_not_skip_lifted_records_again(make_job):
    job = make_job()
    good = job.world.newest().at
    job.train_on_bad_data()
    assert job.skips_after_recovery() == BAD_RECORDS
    job.world.target.rollback(good.epoch, {}, dry_run=False, lifts=True)

    # A new run checks the replayed records again.
    job.restart()
    job.train_on_bad_data()
    assert job.close_windows("good", 12) == ["holding"] * 12
    assert job.world.newest().skips == {}


def test_a_restored_model_may_predict_poorly_at_first(make_job):
    job = make_job()
    job.train_on_bad_data()
    caught = job.world.newest().at
    assert job.skips_after_recovery() == BAD_RECORDS
    job.world.target.rollback(caught.epoch, {}, dry_run=False, lifts=True)

    job.train_to(40)
    assert job.close_windows("mispredicted", 3) == ["watching"] * 3
    assert job.skips_after_recovery() == {}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("settings", "obstacle"),
    [
        ({"on_alarm": "hold"}, "guard.on_alarm is hold"),
        ({"has_checkpoint": False}, "no checkpoint is known to be good"),
    ],
)
def test_without_a_rollback_only_an_operator_ends_the_hold(make_job, settings, obstacle, restarts):
    job = make_job(**settings)
    job.train_on_bad_data()
    if restarts:
        job.restart()
    assert job.close_windows("good", 12) == ["holding"] * 12
    [problem] = job.guard.problems()
    assert obstacle in problem.text
    assert sum(obstacle in message for message in job.world.messages) == 1

    job.guard.accept_alarm()
    assert job.skips_after_recovery() == {}
    assert job.guard.problems() == []


def test_small_windows_are_not_good_until_they_have_been_evaluated(make_job):
    job = make_job(window_examples=60)
    job.train_to(20)
    assert job.close_windows("bad", 8)[:3] == ["watching"] * 3
    assert job.skips_after_recovery() == BAD_RECORDS
