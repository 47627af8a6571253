"""The publishing guard watches the stream, saves its holds and posts its alarms."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import numpy as np
import pytest

from tests.cluster.coordinator.scripted import (
    Attempts,
    Job,
    hang,
    replica_heartbeat,
    virtual_duration_s,
)
from tests.ps.store.manifests import chain, make_manifest
from tests.simulation.store import MemoryStore
from trilith.base.errors import StoreUnavailableError
from trilith.cluster.coordinator.context import Hold, Publishing
from trilith.cluster.coordinator.operations import webhook
from trilith.cluster.coordinator.operations.guard import PublishingGuard
from trilith.cluster.coordinator.publishing import holds
from trilith.ingest.errors import SourceError
from trilith.model.batch import Batch, FidColumn
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.names import LAST_GOOD, VERDICT, manifest_name, snapshot_file_name
from trilith.ps.store.records.serving_record import HeldModels, ServingRecord
from trilith.worker.guard.observation import ObservedColumns, ObservedWindows
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.windows import GuardWindows

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.cluster.coordinator.world import World


def test_the_guard_survives_a_source_error_and_reports_it_once(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard lists the source's partitions to roll back. If it died then, publishing would stay held forever."""
    world = make_world()
    coordinator = world.start()
    guard = PublishingGuard(coordinator, GuardSection())
    errors = [SourceError("history", 0, f"the disk hangs at a/{name}") for name in "bc"]

    def step() -> None:
        if errors:
            raise errors.pop()
        coordinator.job.lifecycle.stopped.set()

    monkeypatch.setattr(guard, "step", step)
    guard.run()
    assert not errors
    assert len([message for message in world.messages if "the disk hangs" in message]) == 1


def test_the_end_of_a_backfill_is_kept_until_the_first_live_window(make_world):
    coordinator, end = make_world().start(), Cursor(77, 1)
    coordinator.history_switch = SimpleNamespace(until_us=1, checkpoint=None)
    PublishingGuard(coordinator, GuardSection())
    coordinator.history_switch.checkpoint = end
    assert end in coordinator.job.store.maintenance._pinned_checkpoints()


LABELS = (np.arange(400) % 4 == 0).astype(np.float32)
GOOD, BAD = 0.1 + 0.6 * LABELS, 0.9 - 0.8 * LABELS


@pytest.fixture
def closed_loop(make_world, monkeypatch):
    """Return a guard that has finished its warm-up, and a function that trains on one more window."""
    coordinator = make_world().start()
    job, settings = coordinator.job, GuardSection(window_s=60.0, warm_up_s=900.0)
    plan = coordinator.plan
    columns = ObservedColumns.from_layout(plan.examples.features.layout, plan.train.metrics)
    guard, observer = (
        PublishingGuard(coordinator, settings),
        StreamObserver(columns, settings, count(0.0, 60.0).__next__),
    )
    numbers = count(1)

    def window(*, served, at_training=GOOD, late=5, restarts=False):
        """Train on the next window, whose labels arrive `late` windows late, and return the guard's state.

        restarts: Whether a new guard then takes over, with only the state in the store.
        """
        nonlocal guard
        number = next(numbers)
        monkeypatch.setattr(job.clock, "now_us", lambda: (number + late) * 60_000_000)
        ids = {name: FidColumn(np.ones(400, np.uint64)) for name in columns.ids}
        times = np.full(400, number * 60_000_000)
        dense = np.zeros((400, len(columns.numbers)), np.float32)
        observer.observe(Batch(400, ids, dense, times, LABELS, served=served), at_training, None)
        closed = [(number, observer.snapshot().windows[number])]
        monkeypatch.setattr(GuardWindows, "take_closed_windows", lambda *_: closed)
        guard.step()
        state = guard.status().state
        if restarts:
            guard = PublishingGuard(coordinator, settings)
        return state

    assert [window(served=GOOD) for _ in range(20)][-1] == "watching"
    return guard, window


def test_predictions_served_during_an_alarm_neither_extend_nor_renew_it(closed_loop):
    guard, window = closed_loop
    assert window(served=BAD) == "holding"
    assert [window(served=BAD) for _ in range(6)] == ["watching"] * 6
    assert window(served=BAD) == "holding"
    assert "served" in guard.status().reasons[0]


@pytest.mark.parametrize("restarts", [False, True])
def test_predictions_served_before_an_operator_resumes_raise_no_alarm(closed_loop, restarts):
    guard, window = closed_loop
    assert window(served=GOOD, at_training=BAD) == "holding"
    guard.accept_alarm()
    states = [window(served=GOOD, restarts=restarts)]
    states += [window(served=served) for served in (GOOD, BAD, BAD, BAD, BAD, GOOD)]
    assert states == ["watching"] * 7
    assert window(served=BAD) == "holding"


def test_a_restart_does_not_renew_an_acceptance_that_has_ended(closed_loop):
    guard, window = closed_loop
    assert window(served=GOOD, at_training=BAD) == "holding"
    guard.accept_alarm()
    assert window(served=GOOD, restarts=True) == "watching"
    assert window(served=GOOD, at_training=BAD) == "holding"


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("at_training", [GOOD, BAD], ids=["only served", "both"])
def test_an_operator_can_accept_worse_served_predictions_as_normal(
    closed_loop, at_training, restarts
):
    """The labels are so late that the rest of the baseline adapts before served predictions are checked again."""
    guard, window = closed_loop
    assert window(served=BAD, at_training=at_training) == "holding"
    guard.accept_alarm()
    states = [window(served=BAD, at_training=at_training, late=15, restarts=restarts)]
    states += [window(served=BAD, at_training=at_training, late=15) for _ in range(29)]
    assert states == ["watching"] * 30


def test_accepting_served_predictions_hides_no_other_anomaly(closed_loop):
    guard, window = closed_loop
    assert window(served=BAD) == "holding"
    guard.accept_alarm()
    assert [window(served=BAD) for _ in range(7)] == ["watching"] * 7
    assert window(served=BAD, at_training=BAD) == "holding"


@pytest.mark.parametrize("has_baseline", [True, False])
def test_the_guard_reports_the_events_that_were_read_too_quickly(
    make_world, monkeypatch, has_baseline
):
    world = make_world()
    coordinator, settings = world.start(), GuardSection(window_s=60.0, warm_up_s=900.0)
    plan = coordinator.plan
    columns = ObservedColumns.from_layout(plan.examples.features.layout, plan.train.metrics)
    guard, now_s = PublishingGuard(coordinator, settings), 0.0
    observer = StreamObserver(columns, settings, lambda: now_s)
    labels = (np.arange(400) % 4 == 0).astype(np.float32)
    ids = {name: FidColumn(np.ones(400, np.uint64)) for name in columns.ids}
    dense = np.zeros((400, len(columns.numbers)), np.float32)

    def collect():
        guard._windows.record("worker", observer.snapshot())
        return {"worker": None}

    monkeypatch.setattr(guard, "_collect_worker_statistics", collect)
    # Minutes 31 to 300 pass at 90 windows per second.
    for minute in [*range(1 if has_baseline else 28, 31), 120, 210, 300, *range(301, 305)]:
        now_s += 1
        times = np.full(400, minute * 60_000_000)
        observer.observe(Batch(400, ids, dense, times, labels), 0.1 + 0.6 * labels, None)
        guard.step()
    messages = [message for message in world.messages if "guard: checks" in message]
    assert len(messages) == (2 if has_baseline else 0)
    if has_baseline:
        assert "suspended" in messages[0]
        assert messages[1].endswith("1970-01-01T00:30:00+00:00/1970-01-01T05:01:00+00:00")


def make_holds(job, held=None, other=None):
    """Return the holds of a scripted job, and its served models. `other` is the store of a challenger."""
    store = Mock(location=MemoryStore(job.clock))
    store.manifest_at.side_effect = lambda epoch: SimpleNamespace(
        model="ctr" if epoch else "", event_ts_us=epoch
    )
    job.store.require_store = lambda _: store
    followed = (
        {
            "other": SimpleNamespace(
                name="other", store="url", specs=job.layout.specs, shares_replica=False
            )
        }
        if other
        else {}
    )
    models = Mock(names=["job", *followed], followed_model=followed.get, faults={})
    models.load.return_value = ServingRecord(held=held)
    return holds.HoldManager(job, models, Mock()), models


def test_failed_save_of_a_publishing_hold_is_retried_with_backoff(scheduler):
    job = Job(scheduler)
    state, models = make_holds(job)
    attempts = models.save_hold = Attempts(scheduler, StoreUnavailableError("down"))
    state.set_hold(Hold(("first",), 0))
    state.set_hold(Hold(("second",), 0))
    scheduler.sleep(190.0)
    attempts.error = None
    scheduler.sleep(200.0)
    assert (attempts.delays_s, len(job.messages)) == ([0, 1, 2, 4, 8, 16, 32, 60, 60, 60], 1)
    models.save_hold = hang
    assert virtual_duration_s(scheduler, state.resume) == 5


@pytest.mark.parametrize(
    ("epoch", "is_successor", "message"),
    [(5, False, "still paused"), (0, True, "still paused"), (0, False, "no longer paused")],
)
def test_publishing_pause_survives_a_restart_only_with_a_matching_checkpoint(
    scheduler, epoch, is_successor, message
):
    job, at = Job(scheduler), Cursor(epoch, 1)
    make_holds(job, HeldModels(7, True, (), at, {}))[0].restore(is_successor=is_successor)
    is_paused = message == "still paused"
    assert job.publishing == Publishing(is_paused, None, 7 * is_paused, at if epoch else None)
    assert [message in logged for logged in job.messages] == [True]


@pytest.mark.parametrize(
    ("guard", "active_guard", "is_paused"),
    [("guard", "guard", False), ("guard", None, False), (None, None, True)],
)
def test_a_hold_survives_every_restart_and_is_a_pause_if_the_guard_is_off(
    scheduler, guard, active_guard, is_paused
):
    job = Job(scheduler)
    job.plan.guard, job.plan.active_guard = guard, active_guard
    good = Cursor(5, 1)
    state, _ = make_holds(job, HeldModels(7, False, ("bad data",), good, {}))
    state.restore(is_successor=False)
    assert job.publishing == Publishing(is_paused, Hold(("bad data",), 7), 7, good)
    assert len(job.messages) == (active_guard is None)

    location = job.store.require_store("").location
    for name in (snapshot_file_name(LAST_GOOD), VERDICT):
        location.write(name, [b""])
    job.store.require_store("").open_catalog.side_effect = StoreUnavailableError("store", "down")
    state.resume()
    # A guard that runs ends its hold itself.
    assert job.publishing.is_enabled == (active_guard is None)
    assert bool(location.list("")) == (active_guard is not None)


def test_a_restart_does_not_pause_at_a_checkpoint_with_bad_data(scheduler):
    job = Job(scheduler)
    job.plan.guard = job.plan.active_guard = "guard"
    job.store.newest = SimpleNamespace(at=Cursor(9, 1), includes_all_shards=True)
    make_holds(job, HeldModels(7, True, ("bad data",), None, {}))[0].restore(is_successor=False)
    assert (job.publishing.is_enabled, job.publishing.checkpoint) == (False, None)


@pytest.mark.parametrize(
    ("since_us", "before", "good_us", "epoch", "warns"),
    [
        (29, None, None, 2, False),
        (30, None, None, 3, False),
        (9, None, None, 4, False),
        (99, 3, None, 3, False),
        (99, 0, None, 1, False),
        (99, None, 300, 3, False),
        (99, None, 299, 2, False),
        (99, None, 99, 1, True),
    ],
)
def test_alarm_reverts_a_challenger_to_its_last_checkpoint_before_bad_data(
    scheduler, monkeypatch, since_us, before, good_us, epoch, warns
):
    job, store = Job(scheduler), MemoryStore(scheduler)
    unusable = {
        5: {"model": "another"},
        6: {"model": "other"},
        7: {"positions": {}, "rows": {}},
        8: {},
    }
    for number in range(1, 9):
        made = make_manifest(number, [chain(0, number, ())], created_us=10 * number)
        made = replace(made, event_ts_us=100 * number, **unusable.get(number, {}))
        store.write(manifest_name(made.at), [encode_manifest(made)])
        for name in manifest_file_names(made) if number != 8 else ():
            store.write(name, [b""])
    monkeypatch.setattr(holds, "open_location", lambda _: store)
    others = {} if before is None else {"other": Cursor(before, 1)}
    job.publishing = Publishing(
        False, Hold(("bad data",), 0, good_us and Cursor(good_us, 1)), since_us, None, others
    )
    make_holds(job, other=store)[0].save()
    assert job.publishing.others == {"other": Cursor(epoch, 1)}
    assert list(CheckpointCatalog(store).take_inventory().pins) == [f"held-by-job_{epoch}"]
    assert ["may have trained on bad data" in message for message in job.messages] == [True] * warns


@pytest.mark.parametrize(
    ("live", "last_good", "epoch"), [("other", None, 2), ("job", None, 3), ("job", 1, 1)]
)
def test_alarm_of_another_models_job_reverts_that_model_to_its_own_good_data(
    scheduler, monkeypatch, live, last_good, epoch
):
    job = Job(scheduler)
    store = MemoryStore(scheduler)
    for number in range(1, 5):
        made = make_manifest(number, [chain(0, number, ())], created_us=number)
        made = replace(made, event_ts_us=100 * number)
        store.write(manifest_name(made.at), [encode_manifest(made)])
        for name in manifest_file_names(made):
            store.write(name, [b""])
    monkeypatch.setattr(holds, "open_location", lambda _: store)

    if last_good is not None:
        create_snapshot(CheckpointCatalog(store), LAST_GOOD, Cursor(last_good, 1), now_us=1)

    hold = Hold(("bad data",), 0, Cursor(350, 1), live_good_until_us=250)
    job.publishing = Publishing(False, hold, 99)
    state, models = make_holds(job, other=store)
    models.live_model = live
    state.save()
    assert job.publishing.others == {"other": Cursor(epoch, 1)}


@pytest.mark.parametrize(("waited_s", "commits"), [(0.9, 1), (1.1, 0)])
def test_publishing_pause_commits_a_checkpoint_only_in_its_first_second(
    scheduler, waited_s, commits
):
    job = Job(scheduler)
    state, _ = make_holds(job)
    state._checkpoints.block_checkpoints = lambda: nullcontext(scheduler.sleep(waited_s))
    state.pause()
    state.pause()
    assert (state._checkpoints.commit.call_count, job.publishing.is_paused) == (commits, True)


@pytest.fixture
def scripted_guard(scheduler, monkeypatch):
    """A guard of a scripted job with one worker, whose windows and detector record their calls."""
    job = Job(scheduler, workers=1)
    job.plan.store, job.plan.examples = None, Mock()
    for name in ("ObservedColumns", "Guard", "GuardWindows"):
        monkeypatch.setattr(f"trilith.cluster.coordinator.operations.stream_watch.{name}", Mock())
    guard = PublishingGuard(
        Mock(job=job, plan=job.plan, rolled_back=None, history_switch=None), GuardSection()
    )
    guard._coordinator.models.trainers.verdict_of.return_value = None
    guard._windows.skipped = range(0)
    guard._guard.served_from = 0
    guard._guard.incident = None
    (
        guard._windows.take_closed_windows.return_value,
        guard._windows.current_window.return_value,
        guard._guard.alarms,
    ) = (
        [],
        None,
        [],
    )
    return job, guard


@pytest.mark.parametrize(
    ("fields", "silent_s", "is_active"),
    [
        ({}, 2.2, True),
        ({}, 2.3, False),
        ({"phase": "finished"}, 1, False),
        ({"phase": "paused"}, 1, False),
        ({"observed": None}, 1, False),
    ],
)
def test_guard_windows_wait_only_for_workers_that_train_and_send_heartbeats(
    scheduler, scripted_guard, fields, silent_s, is_active
):
    job, guard = scripted_guard
    job.send_heartbeat(0)
    job.send_heartbeat(1, **{"observed": "sums", "generation": 4} | fields)
    for _ in range(2):
        scheduler.sleep(silent_s / 2)
        guard._windows.reset_mock()
        guard.step()
    assert list(guard._windows.take_closed_windows.call_args.args[0]) == [("first", 4)] * is_active
    assert [call.args for call in guard._windows.add_idle_time.call_args_list] == [
        (("first", 4), pytest.approx(silent_s / 2, abs=0.01))
    ] * is_active


def test_alarm_in_an_open_window_suspends_publishing_at_the_next_poll(scheduler, scripted_guard):
    job, guard = scripted_guard
    attempts = Attempts(scheduler)
    guard._windows.current_window.return_value, guard._guard.check_window = (
        (3, Mock(), 0.5),
        attempts,
    )
    guard._coordinator.holds.set_hold = lambda hold: setattr(job.publishing, "hold", hold)
    scheduler.spawn("guard", guard.run)
    scheduler.sleep(1.2)
    assert job.publishing.is_enabled
    guard._guard.alarms = ["bad data"]
    scheduler.sleep(1.0)
    assert attempts.delays_s == [0.5] * 3
    assert job.messages == [
        "guard: publishing is held, replicas keep their current weights: bad data"
    ]


@pytest.mark.parametrize(
    ("served", "live", "ready", "epoch"),
    [
        ({"job": 5, "other": 8}, "other", True, 5),
        ({"job": 5, "other": 9}, "job", True, 5),
        ({"job": 5, "other": 9}, "other", True, 0),
        ({"job": 4}, "job", True, 0),
        ({"job": None}, "job", True, 0),
        ({"job": None}, "job", False, 5),
    ],
)
def test_guard_reports_its_version_once_replicas_revert_their_active_models(
    scripted_guard, served, live, ready, epoch
):
    job, guard = scripted_guard
    job.publishing = Publishing(
        hold=Hold(("bad data",), 0, Cursor(5, 1)), others={"other": Cursor(8, 1)}
    )
    for number, epochs in enumerate(({"job": 5}, served)):
        models = [
            SimpleNamespace(name=name, checkpoint=at and Cursor(at, 1))
            for name, at in epochs.items()
        ]
        job.members.record_replica(
            replica_heartbeat(
                number, ready=ready or not number, models=SimpleNamespace(models=models, live=live)
            )
        )
    assert guard.status().epoch == epoch


def test_webhook_event_gets_four_attempts_and_close_has_a_timeout(scheduler, monkeypatch):
    attempts = Attempts(scheduler)
    monkeypatch.setattr(webhook, "_post_once", lambda *_: attempts() or "HTTP status 500")
    hook = webhook.Webhook("http://hooks.invalid/secret")
    for _ in range(3):
        hook.post({})
    assert virtual_duration_s(scheduler, lambda: hook.close(31.5)) == 31.5
    hook.post({})
    scheduler.sleep(60.0)
    assert attempts.delays_s == [1, 5, 25, 0]
    assert (
        sum("event to hooks.invalid: HTTP status 500" in event for event in scheduler.events) == 2
    )


def test_webhook_buffers_the_latest_100_events_and_resumes_after_a_pause(scheduler, monkeypatch):
    posted = []
    monkeypatch.setattr(
        webhook,
        "_post_once",
        lambda _, event: posted.append(json.loads(event)["number"]) or scheduler.sleep(0.01),
    )
    hook = webhook.Webhook("http://hooks.invalid")
    for numbers in (range(103), [103]):
        with scheduler.atomic():
            for number in numbers:
                hook.post({"number": number})
        scheduler.sleep(5.0)
    assert (posted, virtual_duration_s(scheduler, lambda: hook.close(9.0))) == (
        list(range(3, 104)),
        0,
    )


def test_an_idle_worker_does_not_make_skipped_windows_look_empty() -> None:
    windows = GuardWindows(ObservedColumns(("item",)), 1.0)
    closed = []
    for second in (10, 20, 30):  # a fast backfill observes none of its windows
        windows.record("busy", ObservedWindows(second * 10**6, second + 1))
        windows.record("idle", ObservedWindows(0, 0))
        closed += windows.take_closed_windows({"busy", "idle"})
    assert closed == []
