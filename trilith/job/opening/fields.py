"""The fields of incoming events that a job reads."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.joiner.spec import ACTION, ITEM, ITEMS, POSITION, REQUEST, TIME, VALUE, WEIGHT
from trilith.job.schema.columns import used_columns
from trilith.job.schema.event_source import deduplication_column
from trilith.job.tasks import task_of
from trilith.serving.server.impression_columns import PLANNED, RESERVED, SERVED_RANDOMLY

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob


def known_fields(job: LoadedJob, columns: frozenset[str]) -> frozenset[str]:
    """Return `columns` with the fields that the job's other settings read, and those in events.other_fields."""
    settings = job.settings
    task = task_of(job)
    events = task.events

    names = {*columns, TIME, settings.slate_column, deduplication_column(settings.source)}
    names.update(settings.train.metrics.group_by)
    names.update(label.known_at for label in settings.label_sections)
    if events is not None:
        names.add(events.event)
    if task.selection:
        names.update((REQUEST, POSITION))
    if settings.guard is not None:
        names.update(settings.guard.columns)
    if settings.events is not None:
        names.update(settings.events.other_fields)
    if settings.statistics is not None and settings.statistics != "auto":
        names.update(settings.statistics.mean)
    # A member such as "user.id" arrives in the field "user".
    return frozenset(part for name in names if name for part in (name, name.partition(".")[0]))


def joined_fields(job: LoadedJob) -> frozenset[str]:
    """Return the fields that the joiner must always pass on to the examples."""
    own_fields = {ACTION, ITEM, ITEMS, PLANNED, POSITION, SERVED_RANDOMLY, VALUE, WEIGHT}
    return known_fields(job, used_columns(job) | RESERVED | own_fields)
