"""Open a job's historical data followed by its live source, so that each event is read exactly once."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from trilith.base.units import timestamp_us
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.drawn_negatives import with_negatives
from trilith.ingest.sources.item_list import ItemListSource
from trilith.ingest.sources.staged import AbsentHistory, StagedSource, newest_event_time
from trilith.job.opening.source import open_source
from trilith.job.recipe.examples import (
    build_feature_spec,
    catalog_update_rule,
    drawn_negative_settings,
    resolve_event_time,
)
from trilith.job.recipe.feature_slots import assign_slots
from trilith.job.schema.document import ErrorLocations
from trilith.job.schema.live_sources import EmbeddedLogSource, KafkaSourceSection
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.assembly.explode import LABEL

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.shuffled import ShuffleRule
    from trilith.ingest.stream.events import Source
    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.sources import StagesSection
    from trilith.model.assembly.event_time import EventTimeSpec

_US = 1_000_000
_HISTORY = ("stages", "history")


class _HistoryErrors(ErrorLocations):
    """An error locator that reports problems with the historical source under the key stages.history."""

    @contextmanager
    def located_at(self, *path: str | int) -> Iterator[None]:
        with super().located_at(*_history_key_path(path)):
            yield

    def reject(self, path: KeyPath, message: str) -> NoReturn:
        super().reject(_history_key_path(path), message)


def open_staged_source(
    job: LoadedJob,
    columns: Sequence[str],
    errors: ErrorLocations,
    *,
    also: Sequence[str] = (),
    follow: bool,
    events_at: str | None = None,
    shuffle: ShuffleRule | None = None,
) -> Source:
    """Open a job's source. If the job has historical data (stages.history), that data is read first."""
    section = job.settings.stages
    open_live = partial(
        open_with_negatives, job, also=also, follow=follow, events_at=events_at, shuffle=shuffle
    )
    if section is None:
        return open_live(columns, errors)
    event_time = check_stages(job, errors)
    columns = [*dict.fromkeys([*columns, event_time.column])]  # it separates the stages
    source = open_live(columns, errors)
    since_us, until_us = (_parse_stage_time_us(job, errors, name) for name in ("since", "until"))
    past, of_past = _with_history_as_source(job, section), _HistoryErrors(job.document)

    def open_history(wanted: Sequence[str], also: Sequence[str] = ()) -> Source:
        if section.catalog and until_us is not None:
            item = _item_columns(past, of_past)
            others = [name for name in (*wanted, *also) if name not in (*item, event_time.column)]
            items = open_source(past, item, of_past, also=others, events_at=events_at)
            return ItemListSource(items, wanted, event_time.column, until_us - 1)
        return open_with_negatives(
            past, wanted, of_past, also=also, follow=False, events_at=events_at
        )

    def boundary_us() -> int:
        if until_us is not None:
            return until_us
        max_jump_s = job.settings.train.max_jump_s
        max_jump_us = None if max_jump_s is None else round(max_jump_s * _US)
        return newest_event_time(open_history([event_time.column]), event_time, max_jump_us)

    history: Source
    try:
        history = open_history(columns, also)
    except SourceError as error:
        history = AbsentHistory(error)
    return StagedSource(history, source, event_time, since_us=since_us, until_us=boundary_us)


def check_stages(job: LoadedJob, errors: ErrorLocations) -> EventTimeSpec:
    """Validate the `stages` section, and return the event time settings. Raises JobFileError."""
    section = job.settings.stages
    assert section is not None  # noqa: S101  # else there is nothing to check
    event_time = resolve_event_time(job, errors)
    assert not isinstance(event_time, OffsetClock)  # noqa: S101  # the compatibility table rejects this
    past = _with_history_as_source(job, section)
    if resolve_event_time(past, errors) != event_time:
        errors.reject(
            _HISTORY,
            "the history has its event time in another column than source; add event_time: {column: "
            "...}, which applies to both",
        )
    if not _item_columns(past, _HistoryErrors(job.document)) and section.catalog:
        errors.reject(("stages", "catalog"), "the job recommends no items; set serve.recommend")
    if section.catalog and section.until is None:
        errors.reject(("stages", "catalog"), "a list of items has no times; set stages.until")
    if _is_same_stream(section, job):
        errors.reject(
            _HISTORY,
            "the history is the stream that source reads, so late events would be in neither stage; "
            "leave stages out, since source already starts at the oldest retained record",
        )
    since_us, until_us = (_parse_stage_time_us(job, errors, name) for name in ("since", "until"))
    if since_us is not None and until_us is not None and since_us >= until_us:
        errors.reject(("stages", "since"), "stages.since is not before until, so history is empty")
    return event_time


def _item_columns(job: LoadedJob, errors: ErrorLocations) -> list[str]:
    """Validate the job's features, and return the columns of the item that it recommends, if any."""
    spec = build_feature_spec(job, assign_slots(job.settings.features, None), errors)
    return [
        name
        for feature in spec.features
        if feature.name == spec.recommended
        for name in feature.columns
    ]


def _with_history_as_source(job: LoadedJob, section: StagesSection) -> LoadedJob:
    return replace(job, settings=job.settings.model_copy(update={"source": section.history}))


def _is_same_stream(section: StagesSection, job: LoadedJob) -> bool:
    past, source = section.history, job.settings.source
    if isinstance(past, KafkaSourceSection) and isinstance(source, KafkaSourceSection):
        return (past.servers, past.topic) == (source.servers, source.topic)
    is_live = isinstance(source, EmbeddedLogSource) or bool(getattr(source, "follow", False))
    return is_live and getattr(past, "path", None) == getattr(source, "path", "")


def _parse_stage_time_us(job: LoadedJob, errors: ErrorLocations, name: str) -> int | None:
    text = getattr(job.settings.stages, name)
    if text is None:
        return None
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        errors.reject(
            ("stages", name),
            f"found {text}; it should be a date or a time, such as 2026-12-01T00:00:00Z",
        )
    return timestamp_us(found)


def _history_key_path(path: tuple[str | int, ...]) -> tuple[str | int, ...]:
    return (*_HISTORY, *path[1:]) if path[:1] == ("source",) else path


def open_with_negatives(
    job: LoadedJob,
    columns: Sequence[str],
    errors: ErrorLocations,
    *,
    also: Sequence[str] = (),
    follow: bool,
    events_at: str | None = None,
    shuffle: ShuffleRule | None = None,
) -> Source:
    """Open a job's source, adding generated negatives if configured. See open_source()."""
    draw = None if job.settings.negatives is None else job.settings.negatives.draw
    open_plain = partial(open_source, follow=follow, events_at=events_at, shuffle=shuffle)
    if draw is None:
        return open_plain(job, columns, errors, also=also)
    wanted = dict.fromkeys([*columns, *draw.columns])
    wanted.pop(LABEL, None)
    source = open_plain(job, list(wanted), errors)
    return with_negatives(
        source, draw, None if drawn_negative_settings(job) is None else catalog_update_rule(job, ())
    )
