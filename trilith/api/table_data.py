"""Open a table as a job's source, or as records to predict."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.api.errors import warn
from trilith.api.frames import Frame
from trilith.api.inferred_features import DataSample, infer_kinds
from trilith.api.model_keys import job_from_keys, with_in_memory_source
from trilith.ingest.arrow import table_to_batch
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.record_sizes import split_by_size
from trilith.ingest.sources.drawn_negatives import NegativeSampler
from trilith.ingest.sources.memory import TABLE_PREFIX, MemorySource
from trilith.ingest.sources.nested.stored_columns import find_column
from trilith.ingest.stream.hashing import salted_hash
from trilith.job.data_notes.ids import check_rounded_ids
from trilith.job.data_notes.notes import collect_data_warnings, recommender_table_warnings
from trilith.job.model_spec import ModelSpec, source_columns
from trilith.job.planner import resolve_plan
from trilith.job.recipe.examples import resolve_event_time, resolve_timestamps
from trilith.job.recipe.shuffle import shuffle_rule
from trilith.job.schema.columns import used_columns
from trilith.job.schema.problems import did_you_mean
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.assembly.explode import LABEL
from trilith.model.columns.arrow import to_simplest_type
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.values import to_identifiers
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import slate_keys
from trilith.model.fids import column_fids
from trilith.model.labeling.event_weights import EventWeights

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from trilith.api.model_keys import Keys
    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.source import Source
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.tools.scoring.records import ExampleReader

# Feature kinds are inferred from this many evenly spaced slices of rows.
_SLICES = 20
_SLICE_ROWS = 1_000
# The possible lengths of a metrics window, in seconds. The shortest is used that splits the data into at most
# _MOST_WINDOWS windows, or else _LONGEST_WINDOW.
_WINDOWS = {"1s": 1, "10s": 10, "1m": 60, "1h": 3_600, "1d": 86_400, "7d": 604_800}
_LONGEST_WINDOW = "30d"
_DEFAULT_WINDOW = "1h"
_MOST_WINDOWS = 500
# Two tables with fewer rows than this may be equal by chance, so equal contents do not prove that the data is repeated.
FEW_ROWS = 32


def stream_offset_count(job: LoadedJob, rows: int) -> int:
    """Return the number of stream offsets that a table occupies: one per row, and one per generated negative example."""
    draw = job.settings.drawn_negatives
    return rows * (1 + draw.per_record if draw else 1)


class TableData:
    """A table in memory. Training sorts it by event time. If `shuffles` is set, rows without an order are shuffled."""

    shuffles = False

    def __init__(self, data: Any, keys: Keys, folder: Path) -> None:
        self.frame = Frame(data)
        self._keys = keys
        self._folder = folder
        # The row indices in training order. None means not computed, and an empty array means already in order.
        self._order: Any = None

    def keys_with_feature_kinds(
        self, varies: Keys, earlier: Keys | None = None, *, is_stream_start: bool
    ) -> Keys:
        """Return the keys with the feature kinds and the metrics window that the table suggests.

        varies: For each column whose role in a bandit is known, whether it describes the item.
        earlier: The keys of a model whose weights are reused, and whose columns therefore keep their kinds.
        is_stream_start: Whether the data is only the first batch of a stream.
        """
        sample = DataSample(
            self.frame.names,
            self._sample_column,
            has_types=True,
            is_complete=self.frame.rows <= _SLICES * _SLICE_ROWS,
            is_stream_start=is_stream_start,
        )
        keys = infer_kinds(self._keys, sample, varies, earlier=earlier)
        name = keys.get("event_time", {}).get("column")
        times = self._read_column(name) if name and self._has_column(name) else None
        return with_metrics_window(keys, self._folder, times, self.frame.rows)

    def plan(self, job: LoadedJob) -> Plan:
        """Return the plan of a job that reads this table. Raises JobFileError or SourceSpecError."""
        slate = job.settings.slate_column
        source = self._build_source(job, [*used_columns(job), *filter(None, [slate])])
        return resolve_plan(job, source=self._with_negatives(job, source))

    def source(self, job: LoadedJob, spec: ModelSpec, suffix: str = "") -> Source:
        """Return the table as a source.

        suffix: Added to the partition name, so that a table equal to an earlier one counts as new data.
        """
        draw = job.settings.drawn_negatives
        names = [*source_columns(spec.examples, spec.train)]
        if draw:  # the sampler of negatives generates the label
            names = [name for name in (*names, *draw.columns) if name != LABEL]
        for name in self._omitted_columns(spec, names):
            self.frame.add(name, pa.nulls(self.frame.rows))
        self._check_columns(names)

        if self.shuffles and (job.settings.event_time is None or shuffle_rule(job, spec)):
            self._order = self._random_order(job, spec)
            if time := resolve_timestamps(job):
                # The sort is stable, so only rows with equal times stay shuffled.
                by_time = _time_order(self._read_column(time.column).take(self._order), time)
                if len(by_time):
                    self._order = self._order[by_time]

        source = self._build_source(job, [*names, *spec.examples.optional_columns])
        for note in check_rounded_ids(spec.examples.features, source.table):
            warn(note)
        if self.shuffles and job.settings.event_time is None:
            source.name = _order_free_partition_name(source.table) or source.name
        source.name += suffix
        return self._with_negatives(job, source)

    def notes(self, job: LoadedJob, spec: ModelSpec, source: Source) -> list[str]:
        """Return warnings about the first records of the table's source."""
        warnings = collect_data_warnings(job, spec.examples, source, workers=spec.train.workers)
        # That function previews no records of a source in memory.
        if isinstance(source, MemorySource):
            warnings += recommender_table_warnings(job, spec.examples, source)
        return warnings

    def open_for_prediction(
        self, examples: ExampleSpec, now_us: int, trained_until_us: int
    ) -> tuple[ExampleReader, Iterator[EventChunk]]:
        """Return a reader that turns rows into examples, and the table's rows, in their original order."""
        from trilith.tools.scoring.records import ExampleReader

        wanted = [*examples.columns, *examples.optional_columns]
        available = [name for name in wanted if self._has_column(name)]
        reader = ExampleReader(examples, available, now_us, trained_until_us, has=self._has_column)
        if self.frame.names or self.frame.rows:  # an empty list of records has no columns
            self._check_columns(required_columns(reader, examples))

        table = self.frame.table(reader.columns)
        for name in reader.columns:
            if not self._has_column(name):
                table = table.append_column(name, pa.nulls(table.num_rows))
        for note in check_rounded_ids(examples.features, table):
            warn(note)
        return reader, MemorySource(table, reader.columns).read("", 0)

    def fractional_parts(self, names: Iterable[str]) -> dict[str, float | None]:
        """Map each float column among `names` to the largest fractional part of its values, and other columns to None.

        Callers use this to detect fractions in a column that the model treats as IDs.
        """
        table = self.frame.table(names)
        floats = (field.name for field in table.schema if pa.types.is_floating(field.type))
        # `% 1` makes the fraction of a negative number positive, and fmax() ignores NaN.
        fractions = {
            name: np.fmax.reduce(np.modf(np.asarray(table[name]))[0] % 1) for name in floats
        }
        return dict.fromkeys(self.frame.names) | fractions

    def check_label(self, label: EventWeights, unread: set[str]) -> None:
        """Check whether a feed's table has its label column under a wrong name.

        unread: The table's columns that the model does not use. If the label column is missing and one of these has a
            similar name, raise SourceSpecError. If none is similar and the table has users, only warn.
        """
        if label.click is None or not unread or self._has_column(label.click.column):
            return

        click = label.click.column
        if did_you_mean(click, unread):
            self._check_columns([click])
        if self._has_column(label.user) or self._has_column(label.guest or label.user):
            warn(
                f"the data has no column {click}, so its rows are positive events; if {min(unread)} is the label, rename it"
            )

    def _omitted_columns(self, spec: ModelSpec, names: Sequence[str]) -> list[str]:
        """Return the missing columns that are optional for this kind of table. The caller adds them as nulls.

        For example, a catalog needs no user column. If the table has a column with a similar name, the missing column
        stays required, so that the misspelling is reported.

        names: The columns that training reads. The table's other columns are *unknown*.
        """
        examples = spec.examples
        unknown = {*self.frame.names} - {*names}
        label = examples.label
        optional = _attribute_columns(examples)

        # EventWeights is a recommender's label. Its `column` is the item, and its `click` is set only in a feed.
        if isinstance(label, EventWeights) and self._has_column(label.column):
            optional = self._optional_in_events(examples, label, unknown)
        if not unknown and self._holds_profiles(examples):
            optional |= {*examples.features.columns, *label.columns}

        # If the job accepts a table without labels, that table needs no weights or groups for the metrics either.
        is_unlabeled = not self._has_any(label.label_columns)
        accepts_unlabeled = examples.impressions or optional >= {*label.columns}
        if is_unlabeled and accepts_unlabeled:
            optional.update(spec.train.metrics.group_by)
            if examples.weight:
                optional.add(examples.weight.column)

        # A feature without a kind needs its column, from which the kind is inferred.
        optional -= {
            feature["name"] for feature in self._keys.get("features", ()) if "kind" not in feature
        }
        return [
            name
            for name in sorted(optional)
            if not (self._has_column(name) or did_you_mean(name, unknown))
        ]

    def _optional_in_events(
        self, examples: ExampleSpec, label: EventWeights, unknown: set[str]
    ) -> set[str]:
        """Return the columns that a recommender's table may lack if it has the item column.

        `label.columns` are the columns of an event: its item, user, guest and type.
        """
        optional = _attribute_columns(examples)
        user_columns = {label.user, label.guest or label.user}

        # A feed's table may lack every feature other than the user and the item. It may lack the columns of an event
        # too, unless it has an unread column, which might be one of them under a wrong name.
        is_feed = label.click is not None
        if is_feed:
            unread = unknown - {*examples.optional_columns}
            self.check_label(label, unread)
            optional |= {*examples.features.columns} - user_columns - {label.column}
            if not unread:
                optional.update(label.columns)

        if self._has_any(user_columns):
            optional |= user_columns  # either the user or the guest is enough
        elif self._has_any(optional):
            # Accept a table without users as a catalog, unless its items repeat and it has an unknown column. Such
            # a table is probably a log of events with a misnamed user column.
            has_unique_items = len(self._read_column(label.column)[0].unique()) == self.frame.rows
            if has_unique_items or not unknown:
                optional.update(label.columns)
        return optional

    def _holds_profiles(self, examples: ExampleSpec) -> bool:
        """Return whether the table has no examples, but attributes of something other than items, such as users."""
        if not examples.impressions:  # only a feed or a job with selection rules has this reader
            return False
        profile_columns = (
            feature.columns[0]
            for feature in examples.features.features
            if feature.attribute_of not in (None, examples.features.recommended)
        )
        return self._has_any(profile_columns) and not self._has_any(examples.label.example_columns)

    def _build_source(self, job: LoadedJob, names: Sequence[str]) -> MemorySource:
        """Return these columns as a source, in training order. That is the order of time, unless one is already set."""
        table = self.frame.table(names)
        time = resolve_timestamps(job)
        if time is not None and self._order is None and self._has_column(time.column):
            self._order = _time_order(self._read_column(time.column), time)
        is_sorted = self._order is None or not len(self._order)
        return MemorySource(table if is_sorted else table.take(self._order), names)

    def _random_order(self, job: LoadedJob, spec: ModelSpec) -> Any:
        """Return a seeded permutation of the rows that keeps each slate, or each user's sequence, together."""
        rows = np.arange(self.frame.rows)
        order = np.random.default_rng(job.settings.train.seed).permutation(rows)
        inferred = spec.recipe.inferred_slates.value
        slate = inferred.column if inferred else job.settings.slate_column
        # `rule.slate` is the column whose rows a job keeps together. For a recommender, it may be the user's column.
        rule = shuffle_rule(job, spec) if spec.task.events else None
        user = rule.slate if rule and rule.slate != slate else None
        group = user or slate
        if group is None or not self._has_column(group):
            return order

        keys = slate_keys(self._read_column(group), [group], USUAL_MISSING)
        if inferred:  # such a slate has no ID, so the index of its first row identifies it
            keys = inferred.starts(keys, rows, rows).view(np.uint64)
        _, group_of_row = np.unique(keys, return_inverse=True)

        # Sort by a random rank of the group. Within it, a user's rows keep their order, and a slate's are shuffled.
        group_rank = order[group_of_row]
        rank_in_group = rows if user else order
        return np.lexsort((rank_in_group, group_rank))

    def _with_negatives(self, job: LoadedJob, source: MemorySource) -> Source:
        draw = job.settings.drawn_negatives
        return NegativeSampler(source, draw) if draw else source

    def _read_column(self, name: str, part: pa.Table | None = None) -> pa.RecordBatch:
        """Return a batch with one column of the table, or of its `part`, as a source would read it."""
        table = self.frame.table([name]) if part is None else part
        return MemorySource(table, [name]).select_columns(table_to_batch(table))

    def _sample_column(self, name: str) -> Any:
        """Return the values of evenly spaced slices of a column, or None if the table lacks it."""
        table = self.frame.table([name])
        rows = self.frame.rows
        starts = range(0, rows or 1, max(_SLICE_ROWS, rows // _SLICES))
        table = pa.concat_tables(table.slice(start, _SLICE_ROWS) for start in starts)
        if name in table.column_names and pa.types.is_dictionary(table[name].type):
            return table[name].combine_chunks()  # _read_column() would lose the dictionary type
        return self._read_column(name, table).column(0) if self._has_column(name) else None

    def _has_column(self, name: str) -> bool:
        return find_column(self.frame.table([name]).schema, name) is not None

    def _has_any(self, names: Iterable[str]) -> bool:
        return any(self._has_column(name) for name in names)

    def _check_columns(self, names: Iterable[str]) -> None:
        for name in names:
            if not self._has_column(name):
                raise SourceSpecError(
                    f"the data has no column {name}{did_you_mean(name, self.frame.names)}; there are "
                    f"{', '.join(self.frame.names) or 'none'}"
                )


def with_metrics_window(
    keys: Keys, folder: Path, records: pa.RecordBatch | None, rows: int
) -> Keys:
    """Return the keys with a metrics window that suits the time span of the data, unless they have one.

    records: A batch with the time column, if there is one.
    rows: The number of records, from which the span follows if the job has no time column.
    """
    job = job_from_keys(with_in_memory_source(keys), folder)
    train = keys.get("train", {})
    time = resolve_event_time(job)
    if not isinstance(time, EventTimeSpec):
        span_s = rows * time.step_us / 1e6
    elif records is not None and time.column in records.schema.names and records.num_rows > 1:
        times = time.extract(InputRows(records, np.empty(0, np.int64)))
        # An invalid time is 0. The quantiles keep a few outliers from stretching the span.
        span_s = np.ptp(np.quantile(times[times > 0], [0.01, 0.99])) / 1e6 if times.any() else 0
    else:
        return keys

    long_enough = (
        name for name, length_s in _WINDOWS.items() if span_s <= _MOST_WINDOWS * length_s
    )
    window = next(long_enough, _LONGEST_WINDOW)

    # Do not go below the default for real timestamps, because later data may cover a much longer time.
    is_below_default = window in _WINDOWS and _WINDOWS[window] < _WINDOWS[_DEFAULT_WINDOW]
    if window == _DEFAULT_WINDOW or (is_below_default and isinstance(time, EventTimeSpec)):
        return keys
    return {**keys, "train": {**train, "metrics": {"window": window, **train.get("metrics", {})}}}


def _attribute_columns(examples: ExampleSpec) -> set[str]:
    """Return the columns of attributes, which the model looks up if a record lacks them."""
    features = examples.features.features
    return {
        name
        for feature in features
        if getattr(feature, "attribute_of", None)
        for name in feature.columns
    }


def required_columns(reader: ExampleReader, examples: ExampleSpec) -> list[str]:
    optional = _attribute_columns(examples)
    return [name for name in reader.columns if name not in optional]


def _order_free_partition_name(table: pa.Table) -> str | None:
    """Return a partition name that is a hash of the table's rows, whatever their order.

    Returns None if the table has nested columns, or so few distinct rows that another table could match by chance.
    """
    # Each row gets a hash of its values. The sum of these hashes does not depend on their order.
    parts = [np.empty(0, np.uint64)]
    for rows in split_by_size(table_to_batch(table)):
        hashes = np.zeros(rows.num_rows, np.uint64)
        for column in map(to_simplest_type, rows.columns):
            if pa.types.is_nested(column.type):
                return None
            if pa.types.is_floating(column.type):
                values = np.asarray(column, np.float64).view(np.uint64)
            else:
                values = column_fids(np.uint64(0), to_identifiers(column)[0], USUAL_MISSING)
            hashes = salted_hash(hashes, values)
        parts.append(hashes)

    hashes = np.concatenate(parts)
    is_varied = len(np.unique(hashes[:10_000])) >= FEW_ROWS
    return f"{TABLE_PREFIX}{hashes.sum():016x}" if is_varied else None


def _time_order(column: pa.RecordBatch, time: EventTimeSpec) -> Any:
    """Return the row indices in time order, with invalid times last, or an empty array if the rows are already sorted."""
    rows = InputRows(column, np.empty(0, np.int64))
    times = time.extract(rows)
    if rows.rejections:
        times = times.copy()
        times[list(rows.rejections)] = np.iinfo(np.int64).max
    return np.argsort(times, kind="stable") if (times[1:] < times[:-1]).any() else times[:0]
