"""Models beside the job's own: added, given a share of the requests, promoted, and removed, while replicas answer."""

from __future__ import annotations

import os
import socket
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

from trilith.base.errors import JobBusyError, SpecError
from trilith.base.redaction import printable_url
from trilith.cluster.coordinator.members import HEARD_WITHIN_S
from trilith.cluster.coordinator.model_choice import check_servers
from trilith.cluster.coordinator.model_scores import model_scores
from trilith.cluster.coordinator.reports import ServedModel, Trainer
from trilith.cluster.coordinator.under_way import NOBODY
from trilith.serving.predict.inputs import input_fields

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.reports import TrainerState
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.ps.store.serving_record import ModelSource, ServingRecord
    from trilith.serving.server.served_models import FollowedModel, ModelsReport, ModelStatus

# A replica switches as soon as it is told.
_SWITCH_S = 30.0
_ANSWER_S = 0.5


def list_models(coordinator: Coordinator, *, scored: bool = True) -> list[ServedModel]:
    """All models, the live one first. scored: with their metrics, for which the stores of candidates are read."""
    choice = coordinator.models
    reports = _reports(coordinator)
    scores = model_scores(coordinator) if scored else {}
    found = []
    for name in sorted(choice.names, key=lambda name: name != choice.live):
        statuses = [one for report in reports for one in report.models if one.name == name]
        ready = [report for report in reports if _is_ready(report, name)]
        behind = [by for report in ready if (by := _behind_s(report, name)) is not None]
        label: Literal["live", "candidate"] = "live" if name == choice.live else "candidate"
        faults = [choice.faults.get(name), *(one.fault for one in statuses)]
        found.append(
            ServedModel(
                name=name,
                label=label,
                share=_share(choice.record, name, label),
                ready=sum(one.ready for one in statuses),
                replicas=coordinator.job.fleet.replicas,
                behind_s=max(behind, default=None),
                age_s=max((one.staleness_s or 0.0 for one in statuses if one.ready), default=None),
                answers=sum(one.answers for one in statuses),
                fault=next((fault for fault in faults if fault is not None), None),
                score=scores.get(name),
                trainer=_own_trainer(coordinator)
                if name == coordinator.plan.name
                else choice.trainers.of(name),
            )
        )
    return found


def _own_trainer(coordinator: Coordinator) -> Trainer:
    plan = coordinator.plan
    return Trainer(
        job=plan.name,
        store="" if plan.store is None else printable_url(plan.store.url),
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
    asked: Waiting = NOBODY,
) -> None:
    """Have the replicas follow another job's model, and answer a share of the requests with it once it is ready.

    new_columns: it may read columns that no model of the server reads now, so that requests do not carry them yet. Raises
    SpecError, what reading a job file does, NoStoreError, StoreError; then nothing has changed.
    """
    job, choice = coordinator.job, coordinator.models
    check_servers(job)
    asked.waits_for("the store of the other job")
    model = choice.read(source)
    asked.goes_on()
    if model.name in choice.names:
        raise SpecError(
            f"there is a model {model.name} already; give the other job a name of its own (job: in its file), or remove the "
            "model first"
        )
    if job.plan.store is not None and model.store == job.plan.store.url:
        raise SpecError(
            f"store {printable_url(model.store)} is this job's own; give the other job its own"
        )
    _check_columns(coordinator, model, new_columns=new_columns)

    def added(record: ServingRecord) -> ServingRecord:
        shares = {**record.shares, model.name: share}
        _check_shares(shares)
        return replace(
            record, shares=shares, sources=(*record.sources, replace(source, name=model.name))
        )

    choice.change(added, model, asked)


def share_model(coordinator: Coordinator, name: str, share: float, asked: Waiting = NOBODY) -> None:
    """Give a candidate another share of the requests. Raises SpecError, StoreError."""
    choice = coordinator.models
    _check_known(choice.names, name)

    def shared(record: ServingRecord) -> ServingRecord:
        if name == (record.live or coordinator.plan.name):
            raise SpecError(f"{name} is live: it answers what is no other's share; set the others'")
        shares = {**record.shares, name: share}
        _check_shares(shares)
        return replace(record, shares=shares)

    choice.change(shared, asked=asked)


def remove_model(coordinator: Coordinator, name: str, asked: Waiting = NOBODY) -> None:
    """Have the replicas forget a candidate. Requests that it has are still answered. Raises SpecError, StoreError."""
    choice = coordinator.models
    _check_known(choice.names, name)
    if name == coordinator.plan.name:
        raise SpecError(
            f"{name} is this job's own model, which its servers always have; trilith models share {name} 0% gives it no requests"
        )

    def removed(record: ServingRecord) -> ServingRecord:
        if name == record.live:
            raise SpecError(f"{name} is live; promote another model first")
        return replace(
            record,
            shares={other: share for other, share in record.shares.items() if other != name},
            sources=tuple(source for source in record.sources if source.name != name),
        )

    choice.change(removed, asked=asked)


def promote(
    coordinator: Coordinator, name: str, *, max_behind_s: float, asked: Waiting = NOBODY
) -> None:
    """Have another model answer what is no other's share, without a failed request:

    1. refuse, unless every replica has the model whole, has tried it out, and has it within max_behind_s of event time of the
       newest there is; that its columns are in the requests was seen to when it was added
    2. write the choice in the store
    3. tell the replicas; each switches between two requests, and answers those under way with the model they have
    4. wait until all have
    5. the model before is followed on and has no share: promote it to go back, or remove it

    A crash before 2 leaves everything as it was; one after it is made good by the next coordinator, which tells the replicas. A
    replica that starts later loads the live model before it answers anybody. Raises SpecError, StoreError, and JobBusyError
    where a replica has not switched in time; it will.
    """
    choice = coordinator.models
    _check_known(choice.names, name)
    members, version = coordinator.job.members, choice.record.version

    def promoted(record: ServingRecord) -> ServingRecord:
        shares = {other: share for other, share in record.shares.items() if other != name}
        return replace(record, live=name, shares=shares)  # 5

    if name != choice.live:
        trainer = choice.trainers.of(name)
        state = "alive" if trainer is None else trainer.state
        _check_ready(name, _reports(coordinator), choice.faults.get(name), max_behind_s, state)  # 1
        version = choice.change(promoted, asked=asked)  # 2, 3

    def have_switched() -> bool:
        asked.waits_for("every replica to switch")
        now = _reports(coordinator)
        return all(one.version >= version and one.live in ("", name) for one in now)

    asked.changes()
    if not members.wait_for(have_switched, _SWITCH_S):  # 4
        raise JobBusyError(
            f"{name} is live from now on, but not every replica has switched within {_SWITCH_S:g} s; look at trilith models"
        )


def _reports(coordinator: Coordinator) -> list[ModelsReport]:
    """Of the replicas that are there."""
    absent = coordinator.job.fleet.absent()
    return [
        one.models
        for one in coordinator.job.members.replicas(HEARD_WITHIN_S)
        if f"replica-{one.replica}" not in absent
    ]


def _status(report: ModelsReport, name: str) -> ModelStatus | None:
    return next((one for one in report.models if one.name == name), None)


def _is_ready(report: ModelsReport, name: str) -> bool:
    status = _status(report, name)
    return status is not None and status.ready


def _behind_s(report: ModelsReport, name: str) -> float | None:
    """None: it has learned nothing yet."""
    newest = {one.name: one.newest_event_ts_us for one in report.models if one.ready}
    return (max(newest.values()) - newest[name]) / 1e6 if newest[name] else None


def _check_ready(
    name: str,
    reports: list[ModelsReport],
    fault: str | None,
    max_behind_s: float,
    trainer: TrainerState,
) -> None:
    """Raises SpecError, with what to do, for a model that cannot answer everything now."""
    ready = [report for report in reports if _is_ready(report, name)]
    if not reports or len(ready) < len(reports):
        faults = [status.fault for one in reports if (status := _status(one, name)) is not None]
        why = fault or next((each for each in faults if each is not None), None)
        raise SpecError(
            f"{name} is ready on {len(ready)} of {len(reports)} replicas"
            + (f": {why}" if why else "; it is still being read: try again in a moment")
        )
    behind = [by for report in ready if (by := _behind_s(report, name)) is not None]
    if len(behind) < len(ready):
        raise SpecError(f"{name} has learned nothing yet; wait until its job has")
    behind_s = max(behind)
    if not behind_s <= max_behind_s:
        over = {"vanished": "has died", "ended": "has ended"}.get(trainer)
        todo = "wait until its job has caught up (does it run?)"
        if over is not None:
            todo = f"its job {over}: start it again"
        raise SpecError(
            f"{name} has learned up to an event {behind_s:,.0f} s older than the newest that is served; {todo}, or allow it with --max-behind {behind_s + 1:.0f}s"
        )


def _check_columns(coordinator: Coordinator, model: FollowedModel, *, new_columns: bool) -> None:
    """Raise SpecError where requests do not carry what a model reads."""
    choice = coordinator.models
    known = set(input_fields(coordinator.plan.examples.features))
    for name in choice.names:
        followed = choice.followed(name)
        known |= set() if followed is None else set(input_fields(followed.features))
    fields = input_fields(model.features)
    new = [name for name in fields if name not in known]
    required = [name for name in new if fields[name].required]
    if required:
        raise SpecError(
            f"{model.name} cannot do without {_listed(required)}, which requests do not carry: set missing: for the feature, "
            "so that it has a value until they do"
        )
    if new and not new_columns:
        raise SpecError(
            f"{model.name} reads {_listed(new)}, which no model of this server does, so requests do not carry it. Add the model "
            "with --new-columns: then they may, and the column is missing in those that do not"
        )


def _check_shares(shares: dict[str, float]) -> None:
    if any(not 0.0 <= share <= 1.0 for share in shares.values()) or sum(shares.values()) > 1.0:
        told = ", ".join(f"{name} {share:.4g}" for name, share in shares.items())
        raise SpecError(f"shares are from 0 to 1, and at most 1 together; these would be {told}")


def _check_known(names: list[str], name: str) -> None:
    if name not in names:
        raise SpecError(f"there is no model {name!r}; there are {', '.join(names)}")


def _share(record: ServingRecord, name: str, label: str) -> float:
    if label == "live":
        return 1.0 - sum(record.shares.values())
    return record.shares.get(name, 0.0)


def _listed(columns: Iterable[str]) -> str:
    return ", ".join(sorted(columns))
