"""Find the columns that a job uses, and report those that its source lacks."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from trilith.ingest.joiner.spec import REQUEST
from trilith.job.schema.event_source import deduplication_column
from trilith.job.schema.problems import did_you_mean
from trilith.job.schema.sources import CsvSource, TsvSource

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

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
        if label.loss != "logistic" or _is_threshold(label.positive_if)
    ]
    weights = [settings.weight.column] if settings.weight else []
    computed = [
        name
        for column in (settings.computed or {}).values()
        for name, kind in column.of.items()
        if kind == "number"
    ]
    return frozenset([*numbers, *labels, *weights, *computed])


def _is_threshold(positive_if: str | None) -> bool:
    """Return whether a label's rule is a threshold, such as ">= 4", which needs numbers."""
    return positive_if is not None and positive_if.lstrip().startswith(("<", ">"))


def used_columns(job: LoadedJob) -> frozenset[str]:
    """Return the columns used by features, labels, weights, event time and computed columns."""
    settings = job.settings
    # A feature without columns, such as a time feature, counts under its own name, which often is that of a column.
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


def interpreted_columns(job: LoadedJob) -> frozenset[str]:
    """Return used_columns(), with the column of a recommender's event types and those that group the metrics."""
    settings = job.settings
    event: str | None = getattr(settings.model, "event", None)
    return used_columns(job).union(settings.train.metrics.group_by, filter(None, [event]))


def attribute_columns(job: LoadedJob) -> set[str]:
    """Return the raw columns of the features that set `attribute_of`."""
    computed = job.settings.computed or {}
    features = (section.to_feature() for section in job.settings.features)
    names = (name for feature in features if feature.attribute_of for name in feature.columns)

    columns: set[str] = set()
    for name in names:
        columns.update(computed[name].of if name in computed else [name])
    return columns


def position_column(job: LoadedJob) -> dict[str, float | str]:
    """Return the position column that the job's servers log, with its `in_requests` value, if a feature has one."""
    if job.settings.serve.impressions is None:
        return {}
    from trilith.serving.server.impression_columns import POSITION

    values = {}
    for feature in job.settings.features:
        # Only some kinds of feature have these two keys.
        column = getattr(feature, "column", None) or feature.name
        value = getattr(feature, "in_requests", None)
        if column == POSITION and value is not None:
            values[POSITION] = value
    return values


def serving_columns(job: LoadedJob) -> set[str]:
    """Return the columns that a closed loop logs itself, which its history may therefore lack."""
    settings = job.settings
    names = set() if settings.stages is None else set(position_column(job))
    if settings.join and REQUEST not in {settings.slate_column, *used_columns(job)}:
        names.add(REQUEST)  # a record without it is a slate of its own
    return names


def reject_missing_column(job: LoadedJob, column: str, known: Sequence[str]) -> NoReturn:
    """Raise JobFileError for a column that the data lacks, at the key that refers to it."""
    references = _column_references(job)
    key = next((key for name, key in references if name == column), ("source",))
    holder = "record" if job.settings.source.format in ("log", "kafka") else "file"
    job.reject(
        key,
        f"no {holder} has a column {column}{did_you_mean(column, known)}; there are "
        f"{', '.join(known)}{_header_hint(job, known)}",
    )


def _column_references(job: LoadedJob) -> Iterator[tuple[str | None, KeyPath]]:
    """Yield each column that the job names, with its key, in the order in which an error prefers the keys.

    If several features use a column, the error points at the last of them in the job file, so they are yielded in
    reverse. The same holds for computed columns.
    """
    settings = job.settings
    for place in reversed(range(len(settings.features))):
        for column in settings.features[place].to_feature().columns:
            yield column, ("features", place)
    for name, computed in reversed((settings.computed or {}).items()):
        for column in computed.of:
            yield column, ("computed", name, "of", column)

    if settings.label is not None:
        yield settings.label.column, ("label", "column")
        yield settings.label.known_at, ("label", "known_at")
    for place, label in enumerate(settings.labels or ()):
        yield label.column, ("labels", place, "column")
    if settings.weight is not None:
        yield settings.weight.column, ("weight", "column")
    if settings.event_time is not None:
        yield settings.event_time.column, ("event_time", "column")

    for column in settings.train.metrics.group_by:
        yield column, ("train", "metrics", "group_by")
    yield getattr(settings.source, "order_by", None), ("source", "order_by")
    yield deduplication_column(settings.source), ("source", "unique")
    if settings.guard is not None:
        for column in settings.guard.columns:
            yield column, ("guard", "columns", column)


def _header_hint(job: LoadedJob, known: Sequence[str]) -> str:
    """Return advice for a text file whose first line may have been misread, or an empty string."""
    source = job.settings.source
    if not isinstance(source, CsvSource | TsvSource) or source.columns is not None:
        return ""

    if len(known) == 1:
        for delimiter in ",;|\t":
            if delimiter in known[0]:
                return f"; fields seem to be separated by {delimiter!r}: set source.delimiter"
    return "; if files have no header, set source.header: false and source.columns"
