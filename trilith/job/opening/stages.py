"""Open a job's historical data followed by its live source, so that each event is read exactly once."""

from __future__ import annotations

import shlex
from datetime import datetime
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from trilith.base.redaction import redact_url
from trilith.base.units import timestamp_us
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.drawn_negatives import NegativeSampler
from trilith.ingest.sources.history_times import HistoryTimes, measure_history
from trilith.ingest.sources.items.item_list import ItemListSource
from trilith.ingest.sources.staged import AbsentHistory, StagedSource
from trilith.job.opening.source import open_source
from trilith.job.recipe.examples import (
    build_feature_spec,
    catalog_update_rule,
    drawn_negative_settings,
    resolve_timestamps,
)
from trilith.job.recipe.feature_slots import assign_slots
from trilith.job.schema.document import url_or_path
from trilith.job.schema.event_source import FilesSource
from trilith.job.schema.live_sources import EmbeddedLogSource, KafkaSourceSection
from trilith.job.tasks import task_of
from trilith.model.assembly.catalog_updates import CLEARED, MARK
from trilith.model.assembly.explode import LABEL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.sources.ordering.shuffled import ShuffleRule
    from trilith.ingest.stream.source import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.sources import StagesSection
    from trilith.model.assembly.event_time import EventTimeSpec

_US = 1_000_000
_HISTORY = ("stages", "history")


def open_staged_source(
    job: LoadedJob,
    columns: Sequence[str],
    *,
    also: Sequence[str] = (),
    follow: bool,
    events_at: str | None = None,
    shuffle: ShuffleRule | None = None,
    warns: bool = True,
) -> Source:
    """Open a job's source. If the job has historical data (stages.history), that data is read first.

    warns: Whether to warn about catalog updates. It is False for a sample, because training would warn again.

    See open_source() for the other arguments.
    """
    section = job.settings.stages
    open_stage = partial(_open_with_negatives, events_at=events_at, warns=warns)
    open_live = partial(open_stage, job, also=also, follow=follow, shuffle=shuffle)
    if section is None:
        return open_live(columns)

    event_time = check_stages(job)
    # Always read the event time, because it decides where the historical data ends and the live data begins.
    columns = [*dict.fromkeys([*columns, event_time.column])]
    source = open_live(columns)
    since_us, until_us = (_parse_stage_time_us(job, name) for name in ("since", "until"))
    history_job = job.with_source(section.history, _HISTORY)

    def open_history(wanted: Sequence[str], also: Sequence[str] = ()) -> Source:
        """Open the history. If the job has a list of items, those are read too, as catalog updates."""
        open_events = partial(open_stage, history_job, wanted, also)
        # With stages.catalog, the history is the list of items and has no events. check_stages() ensures that a job
        # with a list also has `until`.
        listed = section.history if section.catalog else section.items
        if listed is None or until_us is None:
            return open_events()

        key = _HISTORY if section.catalog else ("stages", "items")
        from trilith.job.opening.catalog import open_catalog  # lazy: it imports all file readers

        items, rows = open_catalog(job, listed, key, events_at)
        path = redact_url(url_or_path(getattr(listed, "path", "FILE"), job.document.folder))
        if_changed = (
            f"{path} has changed since the job first loaded it, and a restart does not load it again. "
            f"Unless you have done so, run: {shlex.join(['trilith', 'items', 'sync', job.document.file, path])}"
        )
        events = None if section.catalog else open_events()
        weights = task_of(job).unlisted_events
        # The history excludes `until_us`, so the catalog updates get the last microsecond before it.
        return ItemListSource(
            items, rows, wanted, event_time, until_us - 1, if_changed, events, weights
        )

    @cache
    def history_times() -> HistoryTimes | None:
        max_jump_s = job.settings.train.max_jump_s
        max_jump_us = None if max_jump_s is None else round(max_jump_s * _US)
        events = open_source(history_job, [event_time.column], events_at=events_at)
        return measure_history(events, event_time, max_jump_us)

    def boundary_us() -> int:
        """Return the time at which the history ends: stages.until, or else just after its newest event."""
        if until_us is not None:
            return until_us
        times = history_times()
        if times is None:
            raise SourceError(
                "history", 0, "no record has an event time, so the history's end is unknown"
            )
        return times.newest_us + 1

    history: Source
    try:
        history = open_history(columns, also)
    except SourceError as error:
        # A job that has reached the live stream no longer needs its history, so defer the error.
        history = AbsentHistory(error)
    return StagedSource(
        history,
        source,
        event_time,
        since_us=since_us,
        until_us=boundary_us,
        # A list of items has no times of its own.
        history_times=None if section.catalog else history_times,
        has_item_list=section.items is not None,
    )


def check_stages(job: LoadedJob) -> EventTimeSpec:
    """Validate the `stages` section, and return the event time settings. Raises JobFileError."""
    section = job.settings.stages
    assert section is not None  # noqa: S101  # else there is nothing to check
    event_time = resolve_timestamps(job)
    assert event_time is not None  # noqa: S101  # the compatibility table rejects this

    history_job = job.with_source(section.history, _HISTORY)
    if resolve_timestamps(history_job) != event_time:
        job.reject(
            _HISTORY,
            "the history has its event time in another column than source; add event_time: {column: "
            "...}, which applies to both",
        )

    has_list = section.catalog or section.items is not None
    list_key = ("stages", "catalog" if section.catalog else "items")
    features = build_feature_spec(history_job, assign_slots(job.settings.features, None))
    if has_list and features.recommended is None:
        job.reject(list_key, "the job recommends no items; set serve.recommend")
    if has_list and section.until is None:
        job.reject(list_key, "a list of items has no times; set stages.until")
    if section.items is not None:
        if section.catalog:
            job.reject(list_key, "stages.items is already the list of items; leave one of them out")
        if not isinstance(section.items, FilesSource) or section.items.follow:
            job.reject(list_key, "a list of items must be finite; name files, and leave follow out")

    if _is_same_stream(section, job):
        job.reject(
            _HISTORY,
            "the history is the stream that source reads, so late events would be in neither stage; "
            "leave stages out, since source already starts at the oldest retained record",
        )
    since_us, until_us = (_parse_stage_time_us(job, name) for name in ("since", "until"))
    if since_us is not None and until_us is not None and since_us >= until_us:
        job.reject(("stages", "since"), "stages.since is not before until, so history is empty")
    return event_time


def _is_same_stream(section: StagesSection, job: LoadedJob) -> bool:
    history = section.history
    source = job.settings.source
    if isinstance(history, KafkaSourceSection) and isinstance(source, KafkaSourceSection):
        return (history.servers, history.topic) == (source.servers, source.topic)
    # The two defaults below differ, so that sources without a path never count as the same.
    is_live = isinstance(source, EmbeddedLogSource) or bool(getattr(source, "follow", False))
    return is_live and getattr(history, "path", None) == getattr(source, "path", "")


def _parse_stage_time_us(job: LoadedJob, name: str) -> int | None:
    text = getattr(job.settings.stages, name)
    if text is None:
        return None
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        job.reject(
            ("stages", name),
            f"found {text}; it should be a date or a time, such as 2026-12-01T00:00:00Z",
        )
    return timestamp_us(time)


def _open_with_negatives(
    job: LoadedJob, columns: Sequence[str], also: Sequence[str], *, warns: bool, **options: Any
) -> Source:
    """Open a job's source, adding generated negatives if configured. `options` go to open_source()."""
    draw = job.settings.drawn_negatives
    if draw is None:
        return open_source(job, columns, also=also, **options)

    wanted = dict.fromkeys([*columns, *draw.columns])
    wanted.pop(LABEL, None)
    # Catalog updates are recognized only if the job recommends the item that is drawn.
    rule = None if drawn_negative_settings(job) is None else catalog_update_rule(job, labels=())
    # With drawn negatives, the only optional columns are those that this rule needs. The caller's `also` is ignored.
    rule_columns: Sequence[str] = ()
    if rule:
        # A sample of a few columns needs the other features too, or each click would look like a catalog update.
        others = {name for owner in rule.owners for name in owner.others}
        rule_columns = (MARK, CLEARED, *sorted(others - {*wanted, LABEL}))

    source = open_source(job, list(wanted), also=rule_columns, **options)
    return NegativeSampler(source, draw, rule, warns=warns)
