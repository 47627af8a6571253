"""Resolve `label.delay` and `label.known_at`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.job.recipe.examples import resolve_timestamps
from trilith.job.schema.compatibility import require_compatible
from trilith.model.assembly.label_delay import LabelDelay
from trilith.ps.store.names import WAITING
from trilith.worker.stream.waiting_folder import WaitingFolder

if TYPE_CHECKING:
    from trilith.job.plan import Deployment, JobConfig
    from trilith.job.schema.job_file import LoadedJob
    from trilith.worker.settings import TrainingSettings


def resolve_delay(job: LoadedJob) -> LabelDelay | None:
    """Return when the job's labels arrive, or None if they are known at once. Raises JobFileError.

    An example with several labels waits for the longest delay, as it does in the joiner.
    """
    labels = job.settings.label_sections
    delays_s = [label.delay for label in labels if label.delay is not None]
    columns = {label.known_at for label in labels if label.known_at is not None}
    if not (delays_s or columns):
        return None

    time = resolve_timestamps(job)
    assert time is not None  # noqa: S101  # the compatibility table rejects this
    delay_us = round(max(delays_s) * 1e6) if delays_s else None
    # The compatibility table allows only one column of arrival times. It is parsed like the event time.
    known_at = replace(time, column=columns.pop()) if columns else None
    return LabelDelay(delay_us, known_at, job.settings.missing_strings)


def with_delay(train: TrainingSettings, *, is_live: bool) -> TrainingSettings:
    """Return the training settings for simulating the job's label delay on a finite stream.

    A live stream gets no simulated delay, because its examples have already waited for their labels in the joiner.
    """
    if train.delay is None or is_live:
        return replace(train, delay=None)

    # Turn off comparisons with a frozen copy of the model. By the time a label arrives, that copy may be newer than
    # the weights that predicted the example, so the comparison would be unfair.
    metrics = replace(train.metrics, frozen_s=None, checks_frozen=False)
    return replace(train, metrics=metrics, waiting=WaitingFolder())


def check_delay_folder(plan: JobConfig, job: LoadedJob) -> None:
    """Raise JobFileError if the job's store cannot hold the examples that wait for labels."""
    is_durable = plan.store is not None and not plan.store.url.startswith("memory:")
    if plan.train.delay is not None and is_durable and _delayed_examples_path(plan) is None:
        require_compatible(job.document, "object store")


def delayed_examples_folder(plan: JobConfig) -> WaitingFolder:
    """Return the folder for examples that wait for their labels. It is in the store if that is local, or else temporary."""
    folder = _delayed_examples_path(plan)
    if folder:
        return WaitingFolder(folder / WAITING)
    return plan.train.waiting or WaitingFolder()


def _delayed_examples_path(plan: Deployment) -> Path | None:
    """Return the folder of the job's store, or None if the job has no store on a local file system."""
    url = plan.store_url
    if not url or ("://" in url and not url.startswith(("file:", "local:"))):
        return None

    from trilith.ps.store.backends.local import LocalLocation
    from trilith.ps.store.opening import open_location

    location = open_location(url)
    return Path(location.full_name("")) if isinstance(location, LocalLocation) else None
