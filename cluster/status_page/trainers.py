"""Detect problems with the other jobs that train served models. A model is updated only while its job runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting
from trilith.cluster.coordinator.reports import Problem

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.reports import JobStatus, Level, ServedModel, Trainer
    from trilith.cluster.status_page.snapshot import JobSnapshot


def trainer_problems(job: JobSnapshot) -> Iterator[Problem]:
    """Yield health problems of the served models that other jobs train."""
    for model in job.status.models:
        if model.name == job.status.job:
            continue
        yield from _serving_problems(job.status, model)

        # A model without traffic may have been stopped on purpose, so only its errors are a problem.
        receives_traffic = model.label == "live" or model.share
        trainer = model.trainer
        if receives_traffic and trainer is not None and not _is_trained_by(model, job.status.job):
            yield from _trainer_problems(job.status, model, trainer)


def is_own_model_live(status: JobStatus) -> bool:
    """Return whether the job's own model, rather than that of another job, is the live model."""
    # The live model is listed first.
    return not status.models or _is_trained_by(status.models[0], status.job)


def _is_trained_by(model: ServedModel, job: str) -> bool:
    return model.name == job or (model.trainer is not None and model.trainer.job == job)


def _serving_problems(status: JobStatus, model: ServedModel) -> Iterator[Problem]:
    # A model's `ready` is the number of replicas that have loaded it.
    ready_replicas = max((served.ready for served in status.models), default=0)
    if model.label == "live" and model.ready < ready_replicas:
        yield Problem(
            "warning",
            f"{status.job} is serving instead of the promoted model {model.name} on "
            f"{ready_replicas - model.ready} of {ready_replicas} replicas",
            formatting.as_prose(model.fault or f"they are still loading {model.name}"),
            "trainer",
        )
    elif model.fault is not None:
        yield Problem(
            "warning",
            f"{_describe_model(model)} is not receiving updates: {model.fault}",
            kind="trainer",
        )


def _trainer_problems(status: JobStatus, model: ServedModel, trainer: Trainer) -> Iterator[Problem]:
    named = _describe_model(model)
    job = f"the job {trainer.job}"
    process = f"process {trainer.pid} on {trainer.host}"
    silent = (
        "" if trainer.silent_s is None else f" for {formatting.format_elapsed(trainer.silent_s)}"
    )
    remedy = f"start {trainer.job} again"
    if model.label == "live":
        remedy += f", or switch back with `trilith promote {status.job}`"

    match trainer.state:
        case "vanished":
            level: Level = "bad" if model.label == "live" else "warning"
            yield Problem(
                level,
                f"{named} is no longer training: {job} has died ({process})",
                remedy,
                "trainer",
            )
        case "ended":
            ended_at = formatting.format_timestamp(trainer.ended_us)
            text = f"{named} is no longer training: {job} ended at {ended_at} UTC"
            yield Problem("warning", text, f"check its log; {remedy}", "trainer")
        case "silent":
            text = f"{named} may have stopped training: {job} has not renewed its lease{silent}"
            yield Problem(
                "warning",
                text,
                f"the job hangs, or its machine is gone; check {process}",
                "trainer",
            )
        case "replacing":
            text = f"{named} is not training right now: the coordinator of {job} has died"
            yield Problem("warning", text, "Ray restarts it if its head node is up", "trainer")
        case "unknown":
            text = (
                f"Cannot tell whether {named[0].lower()}{named[1:]} is still training: store "
                f"{trainer.store} cannot be read"
            )
            yield Problem("warning", text, "check that this machine can reach the store", "trainer")


def _describe_model(model: ServedModel) -> str:
    if model.label == "live":
        return f"The live model, {model.name},"
    return f"The challenger {model.name}, which serves {100 * model.share:.3g} % of the requests,"
