"""The state of a challenger's job, the challenger's score, and the checks before it is served."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import numpy as np
import pytest

from tests.cluster.coordinator.scripted import Attempts, Job, replica_heartbeat
from tests.ps.store.manifests import chain, make_manifest
from tests.simulation.threads import Event
from trilith.base.clock import ManualClock
from trilith.base.errors import SpecError, StoreUnavailableError
from trilith.cluster.coordinator.operations import model_scores, models
from trilith.cluster.coordinator.publishing import trainers
from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
from trilith.cluster.coordinator.publishing.trainers import (
    REPLACED_WITHIN_S,
    TrainerLeaseMonitor,
    TrainerMonitors,
)
from trilith.cluster.coordinator.reports import Trainer
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.names import manifest_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import LEASE_S, acquire_lease
from trilith.ps.store.records.lease_record import LeaseHolder
from trilith.ps.store.records.serving_record import HeldModels, ModelSource, ServingRecord
from trilith.serving.server.served_models import ModelsReport, ModelStatus
from trilith.serving.sharded.part import Part
from trilith.worker.accounting.state import WorkerState
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ps.store.location import Location
    from trilith.ps.store.records.lease import Lease


# By this release, and by the first one.
RENEWALS_S = (5.0, 15.0)


@pytest.fixture
def location(tmp_path: Path) -> Location:
    return open_location(str(tmp_path))


def take_over_lease(location: Location, clock: ManualClock, holder: LeaseHolder) -> Lease:
    return acquire_lease(location, holder, clock=clock, lease_s=LEASE_S, takeover=True)


def local_holder(*, is_replaced: bool = False) -> LeaseHolder:
    return LeaseHolder.for_this_process("candidate", is_replaced=is_replaced)


def dead_holder(holder: LeaseHolder) -> LeaseHolder:
    """The same, as if its process were gone."""
    return replace(holder, started=holder.started + 1)


def remote_holder() -> LeaseHolder:
    return replace(local_holder(), host="ml-7", boot="another", namespace="another")


def test_death_of_a_local_trainer_is_detected_at_the_next_poll(location: Location) -> None:
    clock = ManualClock(1_000_000_000)
    signs = TrainerLeaseMonitor("candidate", location, clock)
    take_over_lease(location, clock, local_holder())
    assert signs.poll().state == "alive"
    take_over_lease(location, clock, dead_holder(local_holder()))
    found = signs.poll()
    assert (found.job, found.state, found.pid) == ("candidate", "vanished", local_holder().pid)


@pytest.mark.parametrize("every_s", RENEWALS_S)
def test_remote_trainer_liveness_uses_only_the_local_clock(
    location: Location, every_s: float
) -> None:
    """Its clock is an hour behind, then it dies: within seconds it is called silent, and dead once its lease is over."""
    clock, its_clock = ManualClock(7_200_000_000), ManualClock(3_600_000_000)
    lease = take_over_lease(location, its_clock, remote_holder())
    signs = TrainerLeaseMonitor("candidate", location, clock)
    for second in range(100):
        assert signs.poll().state == "alive"
        for ticking in (clock, its_clock):
            ticking.advance_s(1.0)
        if second == 0:
            lease.renew(admin="ml-7:8600")  # out of turn
        elif second % every_s == 0:
            lease.renew()
    died_s, states = clock.monotonic_s(), dict[str, float]()
    while "vanished" not in states:
        states.setdefault(signs.poll().state, clock.monotonic_s() - died_s)
        clock.advance_s(1.0)
    assert list(states) == ["alive", "silent", "vanished"]
    assert states["silent"] <= 3 * every_s
    assert states["vanished"] <= LEASE_S + 1.0


def test_cleanly_stopped_trainer_reports_its_end_time(location: Location) -> None:
    clock = ManualClock(1_000_000_000)
    lease = take_over_lease(location, clock, remote_holder())
    clock.advance_s(3.0)
    lease.release()
    found = TrainerLeaseMonitor("candidate", location, clock).poll()
    assert (found.state, found.ended_us) == ("ended", clock.now_us())


def test_coordinator_being_replaced_by_the_cluster_gets_a_grace_period(location: Location) -> None:
    clock = ManualClock(1_000_000_000)
    signs = TrainerLeaseMonitor("candidate", location, clock)
    take_over_lease(location, clock, dead_holder(local_holder(is_replaced=True)))
    assert signs.poll().state == "replacing"
    clock.advance_s(REPLACED_WITHIN_S)
    assert signs.poll().state == "vanished"
    take_over_lease(location, clock, local_holder(is_replaced=True))
    assert signs.poll().state == "alive"


def test_trainer_state_is_unknown_without_a_lease(location: Location) -> None:
    assert TrainerLeaseMonitor("candidate", location, ManualClock(0)).poll().state == "unknown"


@pytest.mark.parametrize(
    ("every_s", "silent_s"), [(None, 42), (3.5, 42), (4.0, 10), (5.0, 12), (30.0, 42)]
)
def test_trainer_is_unresponsive_two_seconds_after_two_missed_lease_renewals(
    location, every_s, silent_s
):
    clock = ManualClock(1_000_000_000)
    lease, signs = (
        take_over_lease(location, clock, remote_holder()),
        TrainerLeaseMonitor("candidate", location, clock),
    )
    signs.poll()
    if every_s is not None:
        clock.advance_s(every_s)
        lease.renew(admin="ml-7:8600")
    assert (signs.poll().silent_s, signs.poll().ended_us) == (0, None)
    for seconds, state in (
        (silent_s, "alive"),
        (0.5, "silent"),
        (LEASE_S - silent_s - 0.5, "silent"),
        (0.5, "vanished"),
    ):
        clock.advance_s(seconds)
        assert signs.poll().state == state


def test_new_lease_holder_does_not_inherit_the_renewal_interval(location):
    clock = ManualClock(1_000_000_000)
    signs = TrainerLeaseMonitor("candidate", location, clock)
    for nonce in "bca":
        lease = take_over_lease(location, clock, replace(remote_holder(), nonce=nonce))
        signs.poll()
        clock.advance_s(13.0)
        assert signs.poll().state == "alive"
        for seconds in (0.0, 5.0):
            clock.advance_s(seconds)
            lease.renew()
            signs.poll()
        clock.advance_s(5.0)


@pytest.mark.parametrize(
    ("is_dead", "ago_s", "state"),
    [
        (False, -5, "alive"),
        (False, 500, "silent"),
        (True, 29.5, "replacing"),
        (True, 30, "vanished"),
    ],
)
def test_unresponsive_time_of_a_local_trainer_counts_from_its_last_renewal(
    location, is_dead, ago_s, state
):
    holder = local_holder(is_replaced=True)
    take_over_lease(
        location, ManualClock(1_000_000_000), dead_holder(holder) if is_dead else holder
    )
    found = TrainerLeaseMonitor(
        "candidate", location, ManualClock(int((1_000 + ago_s) * 1e6))
    ).poll()
    assert (found.state, found.silent_s) == (state, max(ago_s, 0))


def test_trainer_is_polled_every_second_while_its_model_is_served(scheduler, monkeypatch):
    attempts = Attempts(scheduler, StoreUnavailableError("down"))
    monkeypatch.setattr(trainers, "open_location", attempts)
    monitor = TrainerMonitors(scheduler, Event())
    for _ in range(2):
        monitor.monitor([SimpleNamespace(name="other", added=1, store="url")])
    for seconds, trainer in ((9.5, None), (1.0, Trainer("other", "url", "unknown"))):
        scheduler.sleep(seconds)
        assert (monitor.trainer_of("other"), monitor.trainer_of("served")) == (trainer, None)
    monitor.monitor([])
    scheduler.sleep(5.0)
    assert attempts.delays_s == [1] * 10


@pytest.mark.parametrize(
    "worker",
    [
        None,
        b"",
        b"damaged",
        WorkerState({}).encode(),
        WorkerState({"spec": {"heads": 7}}).encode(),
        WorkerState({"spec": MetricsSpec().to_dict()}).encode(),
    ],
)
def test_challenger_with_unreadable_metrics_has_no_metric_windows_to_compare(location, worker):
    made = replace(make_manifest(1, [chain(0, None, ())]), worker=worker or b"")
    if worker is not None:
        location.write(manifest_name(made.at), [encode_manifest(made)])
    assert model_scores._read_stored_metrics(SimpleNamespace(store=location.url)).is_empty
    assert model_scores._read_stored_metrics(SimpleNamespace(store="a::b://unsupported")).is_empty


def test_a_challenger_is_scored_by_the_metrics_in_its_newest_checkpoint(location):
    def state(score):
        metrics, labels = ProgressiveMetrics(spec), np.ones(2, np.float32)
        for second in range(3):
            metrics.update(labels * score, labels, np.full(2, second * 1_000_000))
        return WorkerState(metrics.to_dict())

    spec = MetricsSpec(total_bins=2, window_bins=2, window_s=1.0, frozen_s=None)
    made = replace(make_manifest(1, [chain(0, None, ())]), worker=state(0.25).encode())
    location.write(manifest_name(made.at), [encode_manifest(made)])
    job = Job(ManualClock(), metrics=spec)
    job.members.reset(state(0.5), 0)
    choice = SimpleNamespace(
        names=["job", "unread", "other"],
        live_model="job",
        followed_model={"other": SimpleNamespace(store=location.url, shares_replica=False)}.get,
    )
    scores, _ = model_scores.model_scores(SimpleNamespace(models=choice, job=job))
    assert {name: score.difference for name, score in scores.items()} == pytest.approx(
        {"job": 0, "other": np.log(2)}, rel=1e-5
    )


def test_unservable_stored_challengers_are_reported_and_kept():
    job, stored = Job(ManualClock()), ServingRecord(1, sources=(ModelSource("other", ""),))
    job.fleet.replicas = 0
    job.store.read_serving_record = lambda: stored
    job.store.save_serving_record = Mock()
    choice = ServedModelSet(job)
    choice.load()
    choice.start_serving()
    assert (choice.names, ["has no servers" in message for message in job.messages]) == (
        ["job"],
        [True],
    )
    choice.save_hold(held := HeldModels(0, True, (), None, {}))
    job.store.save_serving_record.assert_called_once_with(replace(stored, held=held))


def test_an_unchanged_serving_record_is_written_only_after_a_failed_write():
    job = Job(ManualClock())
    write = job.store.save_serving_record = Mock(side_effect=[StoreUnavailableError("down"), None])
    choice = ServedModelSet(job)
    choice.save_hold(None)
    with pytest.raises(StoreUnavailableError):
        choice.save_hold(HeldModels(0, True, (), None, {}))
    for _ in range(2):
        choice.save_hold(None)
    assert write.call_count == 2


def test_a_model_that_becomes_readable_is_served_after_failed_writes(scheduler):
    job = Job(scheduler)
    job.fleet.replicas = 1
    model = SimpleNamespace(name="other", shares_replica=True)
    down = StoreUnavailableError("down")
    job.plan.follow_model = Mock(side_effect=[down, model])
    job.store.read_serving_record = lambda: ServingRecord(1, sources=(ModelSource("other", ""),))
    job.store.save_serving_record = Mock(side_effect=[down, down, None])

    choice = ServedModelSet(job)
    choice.load()
    choice.start_serving()
    scheduler.sleep(60.0)

    served = choice.models_for_replica(Mock(version=0))
    assert (served.version, served.followed) == (2, (model,))
    assert job.store.save_serving_record.call_count == 3
    assert sum("cannot save" in message for message in job.messages) == 1


@pytest.mark.parametrize(
    ("columns", "store", "new_columns", "why"),
    [
        ({"own": True, "served": True}, "other", False, None),
        ({"new": False}, "other", True, None),
        ({"new": False}, "other", False, "reads new, which no served model reads"),
        ({"new": True, "newer": False}, "other", True, "requires new, which"),
        ({}, "store", True, "belongs to this job"),
        ({}, "the other", True, None),
    ],
)
def test_challenger_needs_its_own_store_and_no_new_required_columns(
    monkeypatch, columns, store, new_columns, why
):
    job = Job(ManualClock())
    job.fleet.replicas, job.plan.examples = 1, SimpleNamespace(features={"own": True})
    monkeypatch.setattr(
        models,
        "input_fields",
        lambda read: {name: SimpleNamespace(required=read[name]) for name in read},
    )
    monkeypatch.setattr(models, "check_new_model", Mock())
    monkeypatch.setattr(models, "check_model_fits", Mock())
    choice = Mock(
        names=["job", "served"],
        followed_model={"served": SimpleNamespace(features={"served": False})}.get,
    )
    choice.read.return_value = SimpleNamespace(
        name="new", store=store, features=columns, shares_replica=False
    )
    coordinator = SimpleNamespace(job=job, plan=job.plan, models=choice, removals=Mock())
    with pytest.raises(SpecError, match=why) if why else nullcontext():
        models.add_model(coordinator, None, 0.0, new_columns=new_columns)
    assert choice.update_models.called == (why is None)


@pytest.mark.parametrize(
    ("state", "advice"),
    [
        ("vanished", "its job has died: start it again"),
        ("ended", "its job has ended"),
        ("silent", "check that its job"),
    ],
)
def test_challenger_lagging_on_a_live_replica_is_rejected_with_advice(state, advice):
    job = Job(ManualClock())
    statuses = (
        ModelStatus("job", True, 0.0, 9_000_000, 0, 0),
        ModelStatus("other", True, 0.0, 2_000_000, 0, 0),
    )
    job.members.record_replica(replica_heartbeat(0, models=ModelsReport(1, "job", statuses)))
    job.members.record_replica(replica_heartbeat(1))
    job.fleet.down_reasons = lambda: {"replica-1": "killed"}
    choice = Mock(names=["job", "other"], live_model="job", faults={})
    choice.trainers.trainer_of.return_value = Trainer("other", "url", state)
    with pytest.raises(SpecError, match=f"is 7 s of event time behind .*; {advice}"):
        models.promote(SimpleNamespace(job=job, models=choice), "other", max_behind_s=6.5)


def test_challenger_is_not_promoted_while_a_part_has_no_replica():
    job = Job(ManualClock())
    job.plan.serve.parts = 2
    report = ModelsReport(1, "job", (ModelStatus("other", True, 0.0, 9_000_000, 0, 0),))
    for number in range(2):
        heartbeat = replica_heartbeat(number, models=report)
        job.members.record_replica(replace(heartbeat, part=Part(number + 1, 2)))
    job.fleet.down_reasons = lambda: {"replica-1": "killed"}
    choice = Mock(names=["job", "other"], live_model="job", faults={})
    with pytest.raises(SpecError, match="no replica of part 2/2 is running"):
        models.promote(SimpleNamespace(job=job, models=choice), "other", max_behind_s=60.0)
