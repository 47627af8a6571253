"""After a promotion, the job that trains the live model judges it, and the serving job acts on its verdict."""

from itertools import count
from unittest.mock import Mock

import numpy as np
import pytest

from tests.simulation.challenger import NAME, SOURCE
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.cluster.coordinator.operations.trainer_guard import TrainerGuard
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.model.batch import Batch, FidColumn
from trilith.ps.store.names import GUARD
from trilith.ps.store.records.verdict import GuardVerdict, read_verdict, write_verdict
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.windows import GuardWindows

LABELS = (np.arange(400) % 4 == 0).astype(np.float32)
GOOD = 0.1 + 0.6 * LABELS
BAD = 0.9 - 0.8 * LABELS
WINDOW_US = 60_000_000
SETTINGS = GuardSection(window_s=60.0, warm_up_s=900.0, on_alarm="roll_back")
ALARM = GuardVerdict(("entropy",), since_us=1)


@pytest.fixture
def warmed_up(monkeypatch):
    """Return a function that gives a guard 20 normal windows, and returns a function that gives it one more."""

    def warm_up(world, guard):
        plan = world.coordinator.plan
        columns = ObservedColumns.from_layout(plan.examples.features.layout, plan.train.metrics)
        observer = StreamObserver(columns, SETTINGS, count(0.0, 60.0).__next__)
        numbers = count(1)

        def window(predictions=GOOD, labels=LABELS):
            number = next(numbers)
            ids = {name: FidColumn(np.ones(400, np.uint64)) for name in columns.ids}
            dense = np.zeros((400, len(columns.numbers)), np.float32)
            times = np.full(400, number * WINDOW_US)
            observer.observe(Batch(400, ids, dense, times, labels), predictions, None)
            closed = iter([(number, observer.snapshot().windows[number])])
            monkeypatch.setattr(GuardWindows, "take_closed_windows", lambda *_: closed)
            guard.step()
            return world.coordinator.job.publishing.hold

        for _ in range(20):
            window()
        return window

    return warm_up


@pytest.fixture
def world(make_world):
    """A job that serves a challenger, which has no traffic yet."""
    world = make_world(lengths={"p": 80}, replicas=1, has_challenger=True)
    world.stream.limit = 10
    world.start()
    world.train_to(10, saved=True)
    world.target.add_model(SOURCE, 0.0, new_columns=False)
    world.until(lambda: all(model.ready for model in world.target.models()), "both are ready")
    return world


def promote(world, verdict):
    world.target.promote(NAME, max_behind_s=1e9)
    judge(world, verdict)


def judge(world, verdict):
    if verdict is not None:
        write_verdict(world.cluster.challenger.store, verdict)
    world.scheduler.sleep(2.0)


def test_only_an_alarm_about_the_live_model_holds_publishing(world, warmed_up, monkeypatch):
    guard = PublishingGuard(world.coordinator, SETTINGS)
    monkeypatch.setattr(guard, "_roll_back", Mock())
    window = warmed_up(world, guard)
    judge(world, ALARM)
    assert window() is None

    promote(world, ALARM)
    for _ in range(3):
        assert window().reasons == (f"live model {NAME}: entropy",)
    judge(world, GuardVerdict())
    assert window() is None
    guard._roll_back.assert_not_called()  # the job's own data was never bad


def test_an_operator_overrules_one_alarm_but_not_the_next(world, warmed_up):
    guard = PublishingGuard(world.coordinator, SETTINGS)
    window = warmed_up(world, guard)
    promote(world, ALARM)
    assert window() is not None
    guard.release_hold()
    assert [window(), window()] == [None, None]
    judge(world, GuardVerdict(("entropy",), since_us=2))
    assert window() is not None


def test_the_replaced_model_raises_an_alarm_only_while_it_has_traffic(world, warmed_up):
    window = warmed_up(world, PublishingGuard(world.coordinator, SETTINGS))
    promote(world, GuardVerdict())
    assert window(BAD) is None
    world.target.share_model(world.coordinator.plan.name, 0.1)
    assert window(BAD) is not None


def test_bad_data_still_raises_an_alarm_after_a_promotion(world, warmed_up):
    window = warmed_up(world, PublishingGuard(world.coordinator, SETTINGS))
    promote(world, GuardVerdict())
    assert "positive labels" in window(labels=1 - LABELS).reasons[0]


def test_without_a_verdict_the_job_warns_once_and_judges_its_own_model(world, warmed_up):
    window = warmed_up(world, PublishingGuard(world.coordinator, SETTINGS))
    promote(world, None)
    assert [window(), window()] == [None, None]
    assert sum("does not check it yet" in message for message in world.messages) == 1
    assert window(BAD) is not None


@pytest.mark.parametrize("is_held", [False, True])
def test_a_trainer_keeps_its_alarm_only_while_a_job_holds_its_model(make_world, warmed_up, is_held):
    world = make_world(lengths={"p": 80})
    world.stream.limit = 10
    world.start()
    window = warmed_up(world, TrainerGuard(world.coordinator, SETTINGS))
    assert read_verdict(world.cluster.store) == GuardVerdict()

    assert window(BAD) is None
    alarm = read_verdict(world.cluster.store)
    assert "entropy" in alarm.reasons[0]
    assert alarm.good_until_us == 20 * WINDOW_US

    if is_held:
        world.target.create_snapshot("held-by-shop_1")
    for waited_s, is_kept in ((30.0, True), (31.0, is_held)):
        world.scheduler.sleep(waited_s)
        window(BAD)
        assert read_verdict(world.cluster.store) == (alarm if is_kept else GuardVerdict())


@pytest.mark.parametrize(("stored", "kept"), [(GuardVerdict(), None), (ALARM, ALARM)])
def test_a_guard_that_lost_its_baseline_keeps_only_an_alarm(make_world, stored, kept):
    world = make_world(lengths={"p": 80})
    world.stream.limit = 10
    world.start()
    write_verdict(world.cluster.store, stored)
    world.cluster.store.write(GUARD, [b"the baseline of other columns"])

    TrainerGuard(world.coordinator, SETTINGS).step()
    assert read_verdict(world.cluster.store) == kept


@pytest.mark.parametrize("stored", [GuardVerdict(), ALARM])
def test_a_job_without_a_guard_deletes_the_verdict_of_an_earlier_run(make_world, stored):
    world = make_world(lengths={"p": 80})
    world.stream.limit = 10
    world.start()
    write_verdict(world.cluster.store, stored)

    RunningJob(world.coordinator, IncidentLog(world.scheduler))
    assert read_verdict(world.cluster.store) is None
