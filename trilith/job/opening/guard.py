"""Validate the job file's `guard` section, which configures the detection of bad data."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from trilith.job.recipe.examples import resolve_event_time
from trilith.model.assembly.event_time import OffsetClock

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.checks import ColumnCheckSection
    from trilith.worker.guard.settings import GuardSection

_LEAST_WINDOW_S = 1.0


def resolve_guard(job: LoadedJob) -> GuardSection | None:
    """Return the data guard's settings, or None if it is off or events have no time. Raises JobFileError."""
    section = job.settings.guard
    if section is None or isinstance(resolve_event_time(job), OffsetClock):
        return None
    if section.window_s < _LEAST_WINDOW_S:
        job.reject(("guard", "window"), "the guard's window must be 1s or more, such as 5m")
    if section.webhook is not None:
        url = urlsplit(section.webhook)
        if url.scheme not in ("http", "https") or not url.hostname:
            # Do not quote the URL, which may be a secret.
            job.reject(("guard", "webhook"), "the webhook must be an https:// or http:// URL")
    return section


def column_checks(job: LoadedJob) -> Mapping[str, ColumnCheckSection]:
    """Return the data guard's range and presence checks, keyed by column. Raises JobFileError."""
    section = job.settings.guard
    checks = {} if section is None else section.columns
    for name, check in checks.items():
        if check.min is not None and check.max is not None and check.min > check.max:
            job.reject(
                ("guard", "columns", name, "min"),
                f"found {check.min:g}, above max ({check.max:g}); lower min or raise max",
            )
        if check.min is None and check.max is None and not check.required:
            job.reject(("guard", "columns", name), "the rule is empty; set min, max or required")
    return checks
