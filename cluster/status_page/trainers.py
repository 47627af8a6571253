"""What is wrong with the jobs behind the models that answer: a promoted model learns only as long as its own job runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base import formatting as figures
from trilith.cluster.coordinator.reports import Problem

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.cluster.coordinator.reports import JobStatus, Level, ServedModel, Trainer
    from trilith.cluster.status_page.snapshot import JobSnapshot


def of_trainers(job: JobSnapshot) -> Iterator[Problem]:
    """Of models that answer requests and that other jobs learn. One whose stream is quiet gives no reason to speak."""
    for model in job.status.models:
        if model.name == job.status.job or (model.label != "live" and not model.share):
            continue
        yield from _of_answering(job.status, model)
        if model.trainer is not None:
            yield from _of_trainer(job.status, model, model.trainer)


def answers_itself(status: JobStatus) -> bool:
    """Whether the job's own model is the live one, so that what replicas say of it is what users get."""
    return not status.models or status.models[0].name == status.job


def _of_answering(status: JobStatus, model: ServedModel) -> Iterator[Problem]:
    others = max((one.ready for one in status.models), default=0)
    if model.label == "live" and model.ready < others:
        yield Problem(
            "warning",
            f"{status.job} answers in place of {model.name}, which is promoted, on {others - model.ready} of {others} replicas",
            model.fault or f"they are still reading {model.name}",
            "trainer",
        )
    elif model.fault is not None:
        yield Problem(
            "warning", f"{_named(model)} is not kept current: {model.fault}", kind="trainer"
        )


def _of_trainer(status: JobStatus, model: ServedModel, trainer: Trainer) -> Iterator[Problem]:
    named, job = _named(model), f"the job {trainer.job}"
    process = f"process {trainer.pid} on {trainer.host}"
    silent = "" if trainer.silent_s is None else f" for {figures.span(trainer.silent_s)}"
    start = f"start {trainer.job} again"
    if model.label == "live":
        start += f", or go back: trilith promote {status.job}"
    match trainer.state:
        case "vanished":
            level: Level = "bad" if model.label == "live" else "warning"
            yield Problem(
                level, f"{named} learns no more: {job} has died ({process})", start, "trainer"
            )
        case "ended":
            at = figures.instant(trainer.ended_us)
            text = f"{named} learns no more: {job} ended at {at} UTC"
            yield Problem("warning", text, f"its log says why; {start}", "trainer")
        case "silent":
            text = f"{named} may learn no more: {job} has given no sign of life{silent}"
            yield Problem(
                "warning", text, f"it hangs, or its machine is gone: look at {process}", "trainer"
            )
        case "replacing":
            text = f"{named} learns nothing just now: the coordinator of {job} has died"
            yield Problem("warning", text, "its cluster is starting another one", "trainer")
        case "unknown":
            text = f"Whether {named[0].lower()}{named[1:]} still learns is not known: store {trainer.store} cannot be read"
            yield Problem("warning", text, "check that this machine reaches it", "trainer")


def _named(model: ServedModel) -> str:
    if model.label == "live":
        return f"The model that answers, {model.name},"
    return f"The candidate {model.name}, which answers {100 * model.share:.3g} % of the requests,"
