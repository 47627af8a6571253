"""After a promotion, the job that trains the live model judges it, and the serving job acts on its verdict."""

from dataclasses import replace
from itertools import count
from unittest.mock import Mock

import numpy as np
import pytest

from tests.simulation.challenger import NAME, SOURCE
from trilith.cli.admin.verdict import verdict_exit_code
from trilith.cluster.coordinator.operations import live_model
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.cluster.coordinator.operations.trainer_guard import TrainerGuard
from trilith.cluster.fleet.running_job import RunningJob
from trilith.cluster.status_page.incidents import IncidentLog
from trilith.job.plan import Plan
from trilith.model.batch import Batch, FidColumn
from trilith.ps.store.catalog import find_manifest
from trilith.ps.store.names import GUARD, LAST_GOOD
from trilith.ps.store.records.verdict import (
    GuardVerdict,
    accept_verdict,
    read_verdict,
    write_verdict,
)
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

        def for_each_label(values):
            return values if len(columns.labels) == 1 else with_fourth(values, values)

        normal_predictions = for_each_label(GOOD)
        normal_labels = for_each_label(LABELS)

        def window(predictions=normal_predictions, labels=normal_labels, *, restarts=False):
            """restarts: Whether a new guard takes over first, with only the state in the store."""
            nonlocal guard
            if restarts:
                guard._save_baseline(at_once=True)
                guard = type(guard)(world.coordinator, SETTINGS)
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


def use_four_labels(world):
    plan = world.coordinator.plan
    heads = tuple((name, False) for name in ("click", "like", "follow", "share"))
    train = replace(plan.train, metrics=replace(plan.train.metrics, heads=heads))
    world.coordinator.plan = replace(plan, train=train)


def with_fourth(first_three, fourth):
    return np.column_stack([first_three] * 3 + [fourth])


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


@pytest.mark.parametrize("restarts", [False, True])
def test_an_operator_overrules_one_alarm_but_not_the_next(world, warmed_up, restarts):
    guard = PublishingGuard(world.coordinator, SETTINGS)
    window = warmed_up(world, guard)
    promote(world, ALARM)
    assert window() is not None
    guard.accept_alarm()
    assert [window(), window(restarts=restarts)] == [None, None]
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


def test_after_a_promotion_the_fourth_label_is_checked_but_not_its_replaced_model(world, warmed_up):
    use_four_labels(world)
    window = warmed_up(world, PublishingGuard(world.coordinator, SETTINGS))
    promote(world, GuardVerdict())
    assert window(with_fourth(GOOD, BAD)) is None

    reasons = window(labels=with_fourth(LABELS, 0 * LABELS)).reasons
    assert [reason.partition(": 0")[0] for reason in reasons] == ["label share: positive labels"]


def test_without_a_verdict_the_job_warns_once_and_judges_its_own_model(world, warmed_up):
    window = warmed_up(world, PublishingGuard(world.coordinator, SETTINGS))
    promote(world, None)
    assert [window(), window()] == [None, None]
    assert sum("does not check it yet" in message for message in world.messages) == 1
    assert window(BAD) is not None


def test_a_missing_verdict_is_not_reported_while_the_guard_warms_up(world):
    guard = PublishingGuard(world.coordinator, SETTINGS)
    promote(world, None)
    guard.step()
    assert not any("does not check it yet" in message for message in world.messages)


def test_a_hold_lasts_until_the_live_model_is_free_of_the_skipped_records(
    world, warmed_up, monkeypatch
):
    window = warmed_up(world, PublishingGuard(world.coordinator, SETTINGS))
    promote(world, ALARM)
    assert window() is not None
    judge(world, GuardVerdict())

    with monkeypatch.context() as patch:
        patch.setattr(live_model, "unclean_reason", lambda *_: "its checkpoint 3 has bad records")
        assert None not in [window(), window()]
    assert sum("its checkpoint 3 has bad records" in message for message in world.messages) == 1
    assert window() is None


def test_resuming_accepts_the_alarm_of_a_challenger_too(world, warmed_up):
    guard = PublishingGuard(world.coordinator, SETTINGS)
    window = warmed_up(world, guard)
    judge(world, ALARM)
    assert window(labels=1 - LABELS) is not None
    guard.accept_alarm()
    assert window() is None
    assert read_verdict(world.cluster.challenger.store) == replace(ALARM, is_accepted=True)


@pytest.mark.parametrize(("stored", "kept"), [(GuardVerdict(), None), (ALARM, ALARM)])
def test_a_guard_that_lost_its_baseline_keeps_only_an_alarm(make_world, stored, kept):
    world = make_world(lengths={"p": 80})
    world.stream.limit = 10
    world.start()
    write_verdict(world.cluster.store, stored)
    world.cluster.store.write(GUARD, [b"the baseline of other columns"])

    TrainerGuard(world.coordinator, SETTINGS).step()
    assert read_verdict(world.cluster.store) == kept


@pytest.mark.parametrize(("stored", "kept"), [(GuardVerdict(), None), (ALARM, ALARM)])
def test_a_job_without_a_guard_keeps_only_an_alarm(make_world, stored, kept):
    world = make_world(lengths={"p": 80})
    world.stream.limit = 10
    world.start()
    write_verdict(world.cluster.store, stored)

    RunningJob(world.coordinator, IncidentLog(world.scheduler))
    assert read_verdict(world.cluster.store) == kept


@pytest.fixture
def trainer(make_world):
    """A job without replicas."""
    world = make_world(lengths={"p": 80})
    world.stream.limit = 10
    coordinator = world.start()
    coordinator.plan = replace(coordinator.plan, serve=replace(coordinator.plan.serve, replicas=0))
    return world


def train_on_an_anomaly(trainer, warmed_up, **anomaly):
    """Warm up a trainer's guard at offset 10, and let the records up to 30 raise an alarm."""
    trainer.train_to(10, saved=True)
    window = warmed_up(trainer, TrainerGuard(trainer.coordinator, SETTINGS))
    assert read_verdict(trainer.cluster.store) == GuardVerdict()
    trainer.train_to(30, saved=True)
    window(**anomaly)
    return window, read_verdict(trainer.cluster.store)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_trainer_keeps_its_alarm_until_it_has_rolled_back(trainer, warmed_up, restarts):
    window, alarm = train_on_an_anomaly(trainer, warmed_up, labels=1 - LABELS)
    assert alarm.good_until_us == 20 * WINDOW_US
    assert find_manifest(trainer.cluster.store, LAST_GOOD).positions == {"p": 10}

    trainer.scheduler.sleep(90.0)
    window(labels=1 - LABELS, restarts=restarts)
    window(restarts=restarts)
    assert trainer.newest().skips == {"p": ((10, 30),)}
    assert read_verdict(trainer.cluster.store) == alarm
    assert window(restarts=restarts) is None
    assert read_verdict(trainer.cluster.store) == GuardVerdict()


@pytest.mark.parametrize(
    ("anomaly", "skips"),
    [
        ({"labels": with_fourth(LABELS, 0 * LABELS)}, {"p": ((10, 30),)}),
        ({"labels": with_fourth(LABELS, np.nan * LABELS)}, {}),
        ({"predictions": with_fourth(GOOD, BAD)}, {}),
    ],
)
def test_a_challenger_reports_its_fourth_label_and_removes_only_bad_records(
    trainer, warmed_up, anomaly, skips
):
    use_four_labels(trainer)
    window, alarm = train_on_an_anomaly(trainer, warmed_up, **anomaly)
    assert {reason.partition(":")[0] for reason in alarm.reasons} == {"label share"}

    window(restarts=True)
    assert trainer.newest().skips == skips


@pytest.mark.parametrize("is_live", [False, True])
def test_poor_predictions_remove_records_only_if_the_model_is_live(trainer, warmed_up, is_live):
    trainer.target.create_snapshot("held-by-shop_1")
    if is_live:
        trainer.target.create_snapshot("held-by-shop_1.live")
    window, alarm = train_on_an_anomaly(trainer, warmed_up, predictions=BAD)
    for _ in range(3):
        window()
    assert trainer.newest().skips == ({"p": ((10, 30),)} if is_live else {})
    assert read_verdict(trainer.cluster.store) == (GuardVerdict() if is_live else alarm)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_trainer_keeps_the_data_that_a_serving_job_has_accepted(trainer, warmed_up, restarts):
    window, _ = train_on_an_anomaly(trainer, warmed_up, labels=1 - LABELS)
    accept_verdict(trainer.cluster.store)
    assert window(labels=1 - LABELS, restarts=restarts) is None
    assert window() is None
    assert (trainer.newest().skips, read_verdict(trainer.cluster.store)) == ({}, GuardVerdict())


def test_a_window_that_is_too_small_to_judge_ends_no_restored_alarm(
    trainer, warmed_up, monkeypatch
):
    guard = TrainerGuard(trainer.coordinator, SETTINGS)
    warmed_up(trainer, guard)(BAD)
    alarm = read_verdict(trainer.cluster.store)
    guard._save_baseline(at_once=True)

    restarted = TrainerGuard(trainer.coordinator, SETTINGS)
    monkeypatch.setattr(restarted._guard, "_has_enough_data", lambda _: False)
    monkeypatch.setattr(restarted._guard._rates, "close_window", lambda *_: (False, np.zeros(2)))
    monkeypatch.setattr(restarted._guard._rates.largest, "add_window", Mock())
    closed = [(22, restarted._guard._empty_observation)]
    monkeypatch.setattr(GuardWindows, "take_closed_windows", lambda *_: closed)
    restarted.step()
    assert read_verdict(trainer.cluster.store) == alarm


def test_an_operator_ends_an_alarm_also_without_a_baseline(trainer):
    write_verdict(trainer.cluster.store, ALARM)
    guard = TrainerGuard(trainer.coordinator, SETTINGS)
    guard.step()
    assert "entropy" in guard.problems()[0].text
    guard.accept_alarm()
    guard.step()
    assert (read_verdict(trainer.cluster.store), guard.problems()) == (None, [])


def running_job(world, monkeypatch, settings=SETTINGS):
    monkeypatch.setattr(Plan, "active_guard", settings)
    return RunningJob(world.coordinator, IncidentLog(world.scheduler))


@pytest.mark.parametrize("on_alarm", ["hold", "roll_back"])
def test_a_trainer_is_unhealthy_until_its_alarm_ends(trainer, warmed_up, monkeypatch, on_alarm):
    running = running_job(trainer, monkeypatch, replace(SETTINGS, on_alarm=on_alarm))
    window = warmed_up(trainer, running._guard)
    assert verdict_exit_code(running.target.status()) == 0

    for _ in range(2):
        window(BAD)
    status = running.target.status()
    assert verdict_exit_code(status) == 6
    assert "entropy" in status.problems[0].text

    running.target.resume("publishing")
    window(BAD)
    assert verdict_exit_code(running.target.status()) == 0
    assert read_verdict(trainer.cluster.store) == GuardVerdict()
