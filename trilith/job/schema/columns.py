"""Find the columns that a job uses, and report those that its source lacks."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from trilith.ingest.joiner.spec import REQUEST
from trilith.job.schema.event_source import deduplication_column
from trilith.job.schema.problems import did_you_mean
from trilith.job.schema.sources import CsvSource, TsvSource

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.job_file import LoadedJob


def number_columns(job: LoadedJob) -> frozenset[str]:
    """Return the columns that are parsed as numbers for features, labels, weights or computed columns."""
    settings = job.settings
    features = [section.to_feature() for section in settings.features]
    numbers = [
        column for feature in features if feature.reads == "number" for column in feature.columns
    ]
    labels = [
        label.column
        for label in settings.label_sections
        if label.loss != "logistic" or (label.positive_if or "").lstrip().startswith(("<", ">"))
    ]
    weights = [settings.weight.column] if settings.weight else []
    computed = [
        name
        for column in (settings.computed or {}).values()
        for name, kind in column.of.items()
        if kind == "number"
    ]
    return frozenset([*numbers, *labels, *weights, *computed])


def used_columns(job: LoadedJob) -> frozenset[str]:
    """Return the columns used by features, labels, weights, event time and computed columns."""
    settings = job.settings
    # A time feature often has the name of a column.
    features = [
        name
        for section in settings.features
        for name in section.to_feature().columns or (section.name,)
    ]
    others = (*settings.label_sections, settings.weight, settings.event_time)
    named = [
        section.column for section in others if section is not None and section.column is not None
    ]
    computed = [name for column in (settings.computed or {}).values() for name in column.of]
    return frozenset([*features, *named, *computed])


def attribute_columns(job: LoadedJob) -> set[str]:
    """Return the raw columns of the features that set `attribute_of`."""
    computed = job.settings.computed or {}
    features = (section.to_feature() for section in job.settings.features)
    names = (name for feature in features if feature.attribute_of for name in feature.columns)
    return {raw for name in names for raw in (computed[name].of if name in computed else [name])}


def position_column(job: LoadedJob) -> dict[str, float | str]:
    """Return the position column that the job's servers log, with its `in_requests` value, if a feature has one."""
    if job.settings.serve.impressions is None:
        return {}
    from trilith.serving.server.impressions import POSITION

    return {
        column: value
        for feature in job.settings.features
        if (value := getattr(feature, "in_requests", None)) is not None
        and (column := getattr(feature, "column", None) or feature.name) == POSITION
    }


def serving_columns(job: LoadedJob) -> set[str]:
    """Return the columns that a closed loop logs itself, which its history may therefore lack."""
    settings = job.settings
    names = set() if settings.stages is None else set(position_column(job))
    if settings.join and REQUEST not in {settings.slate_column, *used_columns(job)}:
        names.add(REQUEST)  # a record without it is a slate of its own
    return names


def reject_missing_column(job: LoadedJob, column: str, known: Sequence[str]) -> NoReturn:
    """Raise JobFileError for a column that the data lacks, at the key that refers to it."""
    settings = job.settings
    key: KeyPath = ("source",)
    if settings.label is not None and settings.label.column == column:
        key = ("label", "column")
    elif settings.label is not None and settings.label.known_at == column:
        key = ("label", "known_at")
    elif settings.labels is not None and column in [label.column for label in settings.labels]:
        key = ("labels", [label.column for label in settings.labels].index(column), "column")
    elif settings.weight is not None and settings.weight.column == column:
        key = ("weight", "column")
    elif settings.event_time is not None and settings.event_time.column == column:
        key = ("event_time", "column")
    elif column in settings.train.metrics.group_by:
        key = ("train", "metrics", "group_by")
    elif getattr(settings.source, "order_by", None) == column:
        key = ("source", "order_by")
    elif column == deduplication_column(settings.source):
        key = ("source", "unique")
    elif column in (getattr(settings.guard, "columns", None) or {}):
        key = ("guard", "columns", column)
    for name, computed in (settings.computed or {}).items():
        if column in computed.of:
            key = ("computed", name, "of", column)
    for place, section in enumerate(settings.features):
        if column in section.to_feature().columns:
            key = ("features", place)
    hint = ""
    if isinstance(settings.source, CsvSource | TsvSource) and settings.source.columns is None:
        hint = "; if files have no header, set source.header: false and source.columns"
        others = [sign for sign in ",;|\t" if len(known) == 1 and sign in known[0]]
        if others:
            hint = f"; fields seem to be separated by {others[0]!r}: set source.delimiter"
    job.reject(
        key,
        f"no {'record' if settings.source.format in ('log', 'kafka') else 'file'} has a column {column}{did_you_mean(column, known)}; there are "
        f"{', '.join(known)}{hint}",
    )
