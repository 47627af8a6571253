"""Add, remove and promote challenger models and set their traffic shares, while replicas keep serving."""

from __future__ import annotations

import os
import socket
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from trilith.base.errors import JobBusyError, SpecError
from trilith.base.redaction import redact_url
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.operations.model_memory import check_model_fits
from trilith.cluster.coordinator.operations.model_scores import model_scores, model_values
from trilith.cluster.coordinator.publishing.model_choice import check_multi_model_support
from trilith.cluster.coordinator.publishing.removal_checks import (
    check_may_get_traffic,
    check_new_model,
)
from trilith.cluster.coordinator.reports import ServedModel, Trainer
from trilith.cluster.coordinator.state.members import HEARD_WITHIN_S
from trilith.serving.predict.inputs import input_fields

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.cluster.coordinator.reports import TrainerState
    from trilith.ps.store.records.serving_record import ModelSource, ServingRecord
    from trilith.serving.heartbeat import ReplicaHeartbeat
    from trilith.serving.server.served_models import FollowedModel, ModelsReport, ModelStatus

# How long to wait for the replicas to switch, which they do on their next heartbeat.
_SWITCH_S = 30.0


def list_models(coordinator: Coordinator, *, scored: bool = True) -> list[ServedModel]:
    """Return all served models, the live one first. `scored` adds metrics from the challengers' stores."""
    served = coordinator.models
    reports = _replica_reports(coordinator)
    scores, labels = model_scores(coordinator) if scored else ({}, {})
    values, pending = model_values(coordinator) if scored else ({}, {})

    models = []
    for name in sorted(served.names, key=lambda name: name != served.live_model):
        statuses = [model for report in reports for model in report.models if model.name == name]
        ready = [report for report in reports if _is_ready(report, name)]
        lags_s = _known_lags_s(ready, name)
        label: Literal["live", "candidate"] = "live" if name == served.live_model else "candidate"
        faults = [served.faults.get(name), *(status.fault for status in statuses)]
        is_trained_here = served.is_trained_here(name)
        trainer = (
            _own_trainer_status(coordinator)
            if is_trained_here
            else served.trainers.trainer_of(name)
        )

        models.append(
            ServedModel(
                name=name,
                label=label,
                share=_traffic_share(served.record, name, label),
                ready=sum(status.ready for status in statuses),
                replicas=coordinator.job.fleet.replicas,
                behind_s=max(lags_s, default=None),
                age_s=max(
                    (status.staleness_s or 0.0 for status in statuses if status.ready), default=None
                ),
                answers=sum(status.answers for status in statuses),
                fault=next((fault for fault in faults if fault is not None), None),
                score=scores.get(name),
                labels=tuple(labels.get(name, ())),
                value=values.get(name),
                pending_requests=pending.get(name),
                trainer=trainer,
            )
        )
    return models


def require_own_model_live(coordinator: Coordinator, command: str) -> None:
    """Raise SpecError if a command that changes or saves the job's own model would miss the live one."""
    served = coordinator.models
    name = served.live_model
    if served.is_trained_here(name):
        return

    model = served.followed_model(name)
    store = "ITS-STORE" if model is None else redact_url(model.store)
    raise SpecError(
        f"{command} would not reach the live model {name}, which another job trains. While that job runs, "
        f"use: ps-admin {command} ... -t {store}. To serve this job's model again, run: trilith promote "
        f"{coordinator.plan.name}"
    )


def _own_trainer_status(coordinator: Coordinator) -> Trainer:
    plan = coordinator.plan
    return Trainer(
        job=plan.name,
        store="" if plan.store is None else redact_url(plan.store.url),
        state="ended" if coordinator.job.lifecycle.stopped.is_set() else "alive",
        host=socket.gethostname(),
        pid=os.getpid(),
        silent_s=0.0,
    )


def add_model(
    coordinator: Coordinator,
    source: ModelSource,
    share: float,
    *,
    new_columns: bool,
    requested: WaitReporter = NO_REPORTER,
) -> None:
    """Add another job's model as a challenger, which gets `share` of the requests once it is ready.

    `new_columns` allows it to read columns that no served model reads yet. Nothing changes if this raises
    SpecError, a job-file error, NoStoreError or StoreError.
    """
    job = coordinator.job
    served = coordinator.models
    check_multi_model_support(job)
    requested.report_waiting("the store of the other job")
    model = served.read(source)
    requested.end_wait()

    if model.name in served.names:
        raise SpecError(
            f"a model named {model.name} is already served; rename the other job (`job:` in its file), "
            "or remove that model first"
        )
    # A challenger may use this job's store only to rank the same model's predictions by another value formula.
    has_other_value = (
        model.shares_replica and model.features.value != job.plan.examples.features.value
    )
    if job.plan.store is not None and model.store == job.plan.store.url and not has_other_value:
        raise SpecError(
            f"store {redact_url(model.store)} belongs to this job; give the other job a separate store, "
            "or another value"
        )
    _check_request_columns(coordinator, model, new_columns=new_columns)
    if not model.shares_replica:
        check_new_model(job, model)
        check_model_fits(coordinator, model)

    def with_model_added(record: ServingRecord) -> ServingRecord:
        shares = {**record.shares, model.name: share}
        _check_shares(shares)
        return replace(
            record, shares=shares, sources=(*record.sources, replace(source, name=model.name))
        )

    served.update_models(with_model_added, model, requested)
    # During a pause or hold, the new model needs a pinned checkpoint too.
    if not job.publishing.is_enabled:
        coordinator.holds.save()
    coordinator.removals.poll()


def set_model_share(
    coordinator: Coordinator, name: str, share: float, requested: WaitReporter = NO_REPORTER
) -> None:
    """Set a challenger's share of the requests. Raises SpecError, StoreError."""
    served = coordinator.models
    _check_model_exists(served.names, name)
    if share > served.record.shares.get(name, 0.0):
        check_may_get_traffic(coordinator.job, name, served.followed_model(name))

    def with_share_set(record: ServingRecord) -> ServingRecord:
        if name == (record.live or coordinator.plan.name):
            raise SpecError(
                f"{name} is the live model and gets all remaining traffic; set the challengers' shares "
                "instead"
            )
        shares = {**record.shares, name: share}
        _check_shares(shares)
        return replace(record, shares=shares)

    served.update_models(with_share_set, requested=requested)


def remove_model(
    coordinator: Coordinator, name: str, requested: WaitReporter = NO_REPORTER
) -> None:
    """Remove a challenger. Its requests in flight still complete. Raises SpecError, StoreError."""
    served = coordinator.models
    _check_model_exists(served.names, name)
    if name == coordinator.plan.name:
        raise SpecError(
            f"{name} is this job's own model and cannot be removed; to send it no requests, run: "
            f"trilith models share {name} 0%"
        )

    def with_model_removed(record: ServingRecord) -> ServingRecord:
        if name == record.live:
            raise SpecError(f"{name} is the live model; promote another model first")
        return replace(
            record,
            shares={other: share for other, share in record.shares.items() if other != name},
            sources=tuple(source for source in record.sources if source.name != name),
        )

    served.update_models(with_model_removed, requested=requested)
    # During a pause or hold, release the model's pinned checkpoint.
    if not coordinator.job.publishing.is_enabled:
        coordinator.holds.save()


def promote(
    coordinator: Coordinator,
    name: str,
    *,
    max_behind_s: float,
    requested: WaitReporter = NO_REPORTER,
) -> None:
    """Make another model the live one, without failing a request.

    1. Check that every replica has loaded and warmed up the model, and that it lags at most `max_behind_s` in
    event time. Its columns were checked when it was added.
    2. Write the choice to the store.
    3. Tell the replicas. Each switches between two requests, and requests in flight keep their model.
    4. Wait until all replicas have switched.
    5. Keep the previous model with a share of 0, so that it can be promoted again or removed.

    After a crash past step 2, the next coordinator completes the switch. A new replica loads the live model
    before it serves. Raises SpecError, StoreError, or JobBusyError if a replica has not switched yet.
    """
    served = coordinator.models
    _check_model_exists(served.names, name)
    members = coordinator.job.members
    version = served.record.version

    def with_model_promoted(record: ServingRecord) -> ServingRecord:
        shares = {other: share for other, share in record.shares.items() if other != name}
        return replace(record, live=name, shares=shares)  # 5

    if name != served.live_model:
        check_may_get_traffic(coordinator.job, name, served.followed_model(name))
        trainer = served.trainers.trainer_of(name)
        state = "alive" if trainer is None else trainer.state
        _check_all_parts_up(coordinator)  # 1
        _check_model_ready(
            name, _replica_reports(coordinator), served.faults.get(name), max_behind_s, state
        )
        version = served.update_models(with_model_promoted, requested=requested)  # 2, 3
        # During a pause or hold, the snapshots in the models' stores show which of them is live.
        if not coordinator.job.publishing.is_enabled:
            coordinator.holds.save()

    def have_replicas_switched() -> bool:
        requested.report_waiting("every replica to switch")
        reports = _replica_reports(coordinator)
        # `live` is empty in the report of a replica that has no set of several models.
        return all(report.version >= version and report.live in ("", name) for report in reports)

    requested.mark_uncancelable()
    if not members.wait_for(have_replicas_switched, _SWITCH_S):  # 4
        raise JobBusyError(
            f"{name} is now the live model, but not every replica has switched within {_SWITCH_S:g} s; "
            "check with trilith models"
        )


def _replica_reports(coordinator: Coordinator) -> list[ModelsReport]:
    return [replica.models for replica in _running_replicas(coordinator)]


def _running_replicas(coordinator: Coordinator) -> list[ReplicaHeartbeat]:
    """Return the heartbeat of each replica that is up and has sent one recently."""
    absent = coordinator.job.fleet.down_reasons()
    return [
        replica
        for replica in coordinator.job.members.replica_heartbeats(HEARD_WITHIN_S)
        if f"replica-{replica.replica}" not in absent
    ]


def _model_status(report: ModelsReport, name: str) -> ModelStatus | None:
    return next((model for model in report.models if model.name == name), None)


def _is_ready(report: ModelsReport, name: str) -> bool:
    status = _model_status(report, name)
    return status is not None and status.ready


def _model_lag_s(report: ModelsReport, name: str) -> float | None:
    """Return the seconds of event time by which a model lags the freshest served model, or None if untrained."""
    newest = {model.name: model.newest_event_ts_us for model in report.models if model.ready}
    return (max(newest.values()) - newest[name]) / 1e6 if newest[name] else None


def _known_lags_s(ready: Iterable[ModelsReport], name: str) -> list[float]:
    lags_s = [_model_lag_s(report, name) for report in ready]
    return [lag_s for lag_s in lags_s if lag_s is not None]


def _check_all_parts_up(coordinator: Coordinator) -> None:
    """Raise SpecError if a part of the models has no replica, which could report whether it has a model."""
    parts = coordinator.job.plan.serve.parts
    running = {replica.part.number for replica in _running_replicas(coordinator) if replica.part}
    if parts > 1 and len(running) < parts:
        down = min(set(range(1, parts + 1)) - running)
        raise SpecError(
            f"no replica of part {down}/{parts} is running; try again once ps-admin status shows one"
        )


def _check_model_ready(
    name: str,
    reports: list[ModelsReport],
    fault: str | None,
    max_behind_s: float,
    trainer: TrainerState,
) -> None:
    """Raise SpecError if the model is not ready to take all traffic."""
    ready = [report for report in reports if _is_ready(report, name)]
    statuses = [_model_status(report, name) for report in reports]
    faults = [status.fault for status in statuses if status is not None]
    why = fault or next((fault for fault in faults if fault is not None), None)
    if not reports or len(ready) < len(reports):
        raise SpecError(
            f"{name} is ready on {len(ready)} of {len(reports)} replicas"
            + (f": {why}" if why else "; it is still loading, so try again in a moment")
        )

    lags_s = _known_lags_s(ready, name)
    if len(lags_s) < len(ready) and why:
        raise SpecError(f"{name} is not up to date: {why}")
    if len(lags_s) < len(ready):
        raise SpecError(
            f"{name} has not trained on anything yet; try again once its job has trained on some data"
        )
    behind_s = max(lags_s)
    # The negated form also rejects a limit of NaN.
    if not behind_s <= max_behind_s:
        how_ended = {"vanished": "has died", "ended": "has ended"}.get(trainer)
        advice = "check that its job is running and try again once it has caught up"
        if how_ended is not None:
            advice = f"its job {how_ended}: start it again"
        raise SpecError(
            f"{name} is {behind_s:,.0f} s of event time behind the most recent served model; {advice}, or "
            f"allow the lag with --max-behind {behind_s + 1:.0f}s"
        )


def _check_request_columns(
    coordinator: Coordinator, model: FollowedModel, *, new_columns: bool
) -> None:
    """Raise SpecError if the model reads columns that requests do not include."""
    served = coordinator.models
    known = set(input_fields(coordinator.plan.examples.features))
    for name in served.names:
        followed = served.followed_model(name)
        if followed is not None:
            known.update(input_fields(followed.features))

    fields = input_fields(model.features)
    new = [name for name in fields if name not in known]
    required = [name for name in new if fields[name].required]
    if required:
        raise SpecError(
            f"{model.name} requires {_format_columns(required)}, which requests do not include; set `missing:` "
            "on the feature to give it a default value"
        )
    if new and not new_columns:
        raise SpecError(
            f"{model.name} reads {_format_columns(new)}, which no served model reads, so requests do not "
            "include it. Add the model with --new-columns to accept the column; it counts as missing "
            "in requests without it"
        )


def _check_shares(shares: dict[str, float]) -> None:
    if any(not 0.0 <= share <= 1.0 for share in shares.values()) or _remaining_share(shares) < 0:
        reported = ", ".join(f"{name} {share:.4g}" for name, share in shares.items())
        raise SpecError(
            f"each traffic share must be from 0 to 1, and their sum at most 1; got {reported}"
        )


def _remaining_share(shares: Mapping[str, float]) -> float:
    """Return the live model's share. It is rounded, because 0.33 + 0.56 + 0.11 exceeds 1 in floating point."""
    return round(1.0 - sum(shares.values()), 9)


def _check_model_exists(names: list[str], name: str) -> None:
    if name not in names:
        raise SpecError(f"there is no model {name!r}; the served models are {', '.join(names)}")


def _traffic_share(record: ServingRecord, name: str, label: str) -> float:
    if label == "live":
        return max(0.0, _remaining_share(record.shares))
    return record.shares.get(name, 0.0)


def _format_columns(columns: Iterable[str]) -> str:
    return ", ".join(sorted(columns))
