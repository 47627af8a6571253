"""Check that feedback reaches training, and derive validation rules for a job's incoming events (docs/design/joiner.md#validation)."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from trilith.ingest.events_service.stream_rules import (
    FieldRules,
    JoinRules,
    SourceRules,
    StreamRules,
    UnjoinedStream,
)
from trilith.ingest.joiner.spec import ACTION, ITEM, ITEMS, REQUEST, VALUE
from trilith.job.opening.fields import joined_fields, known_fields
from trilith.job.opening.join import JOINER_STATE, streams_folder
from trilith.job.opening.runtime import impression_settings
from trilith.job.recipe.examples import (
    catalog_update_rule,
    join_bypass_rule,
    resolve_timestamps,
)
from trilith.job.schema.columns import used_columns
from trilith.job.schema.live_sources import EmbeddedLogSource
from trilith.job.tasks import task_of

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.job.schema.join import JoinSection

# The stream of feedback in a job without `join`.
_ACTIONS = "actions"


def check_feedback_path(job: LoadedJob) -> None:
    """Raise JobFileError if a serving job would accept impressions or feedback but never train on them."""
    settings = job.settings
    events = settings.events
    join = settings.join
    impressions = settings.serve.impressions
    other_streams = () if events is None else events.other_streams
    if join is not None and impressions is not None and impressions.stream not in other_streams:
        _check_impressions_are_joined(job, join, impressions.stream)

    # Without an events service, the job has no key to declare other readers, and takes no feedback itself.
    if join is None or events is None or join.examples in other_streams:
        return
    if not reads_joined_examples(job, join):
        path = os.path.relpath(streams_folder(job) / join.examples, job.document.folder)
        wanted = f"log, path: {path}" if join.kafka is None else f"kafka, topic: {join.examples}, …"
        job.reject(
            ("source",),
            "the source does not read the examples that join writes, so feedback would never be "
            f"trained on; set source: {{format: {wanted}}}, or, if another program reads them, add "
            f"{join.examples} to events.other_streams",
        )

    # A joined example has a column for each label, and one for the label's delay if the job asks for it.
    joined_columns = {
        *join.labels,
        *(f"{name}_delay_us" for name, label in join.labels.items() if label.delay),
    }
    labels = _label_columns(job)
    if impressions is not None and labels and joined_columns.isdisjoint(labels):
        job.reject(
            ("label" if settings.labels is None else "labels",),
            f"found {', '.join(labels)}, but the joined examples have only the labels {', '.join(join.labels)}; use "
            "one of these, or add it to join.labels",
        )


def missing_join_reason(job: LoadedJob) -> str | None:
    """Return an error message if no joiner reads the job's logged impressions, or else None."""
    settings = job.settings
    impressions = settings.serve.impressions
    if impressions is None or settings.join is not None:
        return None

    other_streams = () if settings.events is None else settings.events.other_streams
    if impressions.stream in other_streams or _ACTIONS in other_streams:
        return None  # another program reads them
    return (
        "the job has serve.impressions but no join, so feedback would never be trained on; add join: {labels: {click: "
        "{window: 10m}}}, and read its stream of examples as the source"
    )


def _check_impressions_are_joined(job: LoadedJob, join: JoinSection, stream: str) -> None:
    key = "serve", "impressions"
    otherwise = f"If another job joins the impressions, or you only log them, add {stream} to events.other_streams"
    if stream != join.impressions:
        job.reject(
            (*key, "stream"),
            f"found {stream}, but the joiner reads {join.impressions}; set join.impressions to the same. {otherwise}",
        )
    elif join.kafka is None and not _is_events_folder(job, streams_folder(job)):
        job.reject(
            ("join", "path"),
            "join.path differs from events.path, where impressions and feedback are written; leave it "
            f"out. {otherwise}",
        )


def resolve_stream_rules(job: LoadedJob) -> StreamRules:
    """Derive the rules by which the job's events service checks records. Raises JobFileError."""
    events = job.settings.events
    join = job.settings.join
    source_rules = None
    join_rules = None
    misplaced = {}  # maps each stream that the job reads from elsewhere to the error for its records

    source = _source_folder(job)
    if source is not None and _is_events_folder(job, source.parent):
        source_rules = _source_rules(job, source.name)
    elif source is not None:
        misplaced[source.name] = (
            f"the job reads {source.name!r} from source.path, which is not in events.path; correct one of the two"
        )

    if join is not None and join.kafka is None and _is_events_folder(job, streams_folder(job)):
        join_rules = _join_rules(job, join)
    elif join is not None:
        for name in (join.impressions, join.actions):
            misplaced[name] = (
                f"the joiner reads {name!r} from join.path, which differs from events.path; remove join.path"
                if join.kafka is None
                else f"the joiner reads {name!r} from Kafka (join.kafka); produce these records to that topic"
            )

    other_streams = frozenset(() if events is None else events.other_streams)
    unjoined = None  # it is set if feedback must be rejected, because nothing joins it
    impressions = job.settings.serve.impressions
    if impressions is not None and join is None:
        # The job's own replicas write this stream.
        other_streams |= {impressions.stream}
        reason = missing_join_reason(job)
        if reason is None:
            other_streams |= {_ACTIONS}
        else:
            unjoined = UnjoinedStream(_ACTIONS, reason, JOINER_STATE)

    if join is None:
        updates = catalog_update_rule(job, _label_columns(job))
    else:
        updates = join_bypass_rule(job)

    # Field names are checked in one stream: the actions if the job joins them here, or else its source.
    fields = None
    if join_rules is not None:
        action_fields = {REQUEST, ITEM, ITEMS, ACTION, VALUE}
        fields = _field_rules(job, join_rules.actions, used_columns(job) | action_fields)
    elif source_rules is not None:
        fields = _field_rules(job, source_rules.stream, source_rules.columns)
    return StreamRules(
        source_rules, join_rules, other_streams, misplaced, unjoined, updates, fields
    )


def _field_rules(job: LoadedJob, stream: str, columns: frozenset[str]) -> FieldRules:
    """Return the rules that list the known fields of a stream: `columns`, and those that other settings read."""
    settings = job.settings
    task = task_of(job)
    item = task.item
    events = task.events
    known = known_fields(job, columns)
    features = (section.to_feature() for section in settings.features)
    attributes = frozenset(
        name
        for feature in features
        if item and feature.attribute_of == item
        for name in feature.columns
    )
    updates = catalog_update_rule(job, (*_label_columns(job), REQUEST))
    return FieldRules(stream, known, attributes, updates, events)


def _source_rules(job: LoadedJob, stream: str) -> SourceRules:
    """Return the rules for the records of `stream`, which the job trains on."""
    settings = job.settings
    explode = job.settings.explode
    features = {name for feature in settings.features for name in feature.to_feature().columns}
    features |= {name for column in (settings.computed or {}).values() for name in column.of}
    columns = {*used_columns(job), *features}

    # A record needs a value in one of the `required` columns: a label or, with explode, the list of items.
    if explode is None:
        omissible = task_of(job).omissible_columns()
        labels = () if settings.drawn_negatives else _label_columns(job)
        required = tuple(name for name in labels if name not in omissible)
    else:
        required = (next(iter(explode.lists.values())),)
        # explode.lists maps columns of the examples to columns of the records, such as {item: shown}. These rules
        # check records, so replace its keys with its values.
        features = (features - explode.lists.keys()) | {*explode.lists.values()}
        columns = (columns - explode.lists.keys()) | features
        columns |= {name for name in (explode.positive_in, explode.positive_at) if name}

    time = resolve_timestamps(job)
    read = frozenset(columns if time is None else {*columns, time.column})
    return SourceRules(
        stream, required, frozenset(features), read, time, task_of(job).outside_events
    )


def _join_rules(job: LoadedJob, join: JoinSection) -> JoinRules:
    events = job.settings.events
    impressions = impression_settings(job)
    item_key: Literal["position", "id"] | None = None
    if impressions is not None:
        item_key = "position" if impressions.item is None else "id"

    actions = frozenset(label.action or name for name, label in join.labels.items())
    longest_window_s = max(label.window for label in join.labels.values())
    max_behind_s = longest_window_s + join.remember + join.lateness + join.idle
    return JoinRules(
        impressions=join.impressions,
        actions=join.actions,
        examples=join.examples,
        label_actions=actions,
        other_actions=frozenset(() if events is None else events.other_actions) - actions,
        item=item_key,
        max_ahead_us=int(join.max_ahead * 1_000_000),
        max_behind_us=int(max_behind_s * 1_000_000),
        read_fields=joined_fields(job),
        events=task_of(job).outside_events,
    )


def _label_columns(job: LoadedJob) -> tuple[str, ...]:
    return tuple(dict.fromkeys(label.column for label in job.settings.label_sections))


def reads_joined_examples(job: LoadedJob, join: JoinSection) -> bool:
    """Return whether the job's source is the stream of examples that its joiner writes."""
    if join.kafka is not None:
        return getattr(job.settings.source, "topic", None) == join.examples
    source = _source_folder(job)
    examples = _real_path(streams_folder(job) / join.examples)
    return source is not None and _real_path(source).is_relative_to(examples)


def _source_folder(job: LoadedJob) -> Path | None:
    """Return the folder of the job's input stream, or None if the source is not an embedded event log."""
    source = job.settings.source
    if not isinstance(source, EmbeddedLogSource):
        return None
    return Path(os.path.normpath(job.document.resolve_path(source.path)))


def _is_events_folder(job: LoadedJob, folder: Path) -> bool:
    events = job.settings.events
    if events is None:
        return False
    events_folder = job.document.resolve_path(str(events.folder))
    return _real_path(events_folder) == _real_path(folder)


def _real_path(path: Path) -> Path:
    return Path(os.path.realpath(path))
