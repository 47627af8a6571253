"""Profile a job's data by parsing samples from its beginning, middle and end as training would."""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import SourceError, UnusableDataError
from trilith.ingest.record_sizes import SAMPLE_BYTES
from trilith.ingest.sources.file_access.parts import in_file_order
from trilith.ingest.stream.source import BEYOND
from trilith.job.data_notes.condense import merge_columns, relevant_notes
from trilith.job.data_notes.labels import read_numbers
from trilith.job.data_notes.note import Note, NoteKind, merge_notes
from trilith.job.data_notes.notes import check_values, collect_notes
from trilith.job.model_spec import source_columns
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.computed import nondeterminism_warning, nondeterministic_columns
from trilith.model.features import FidFeature
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.model.record_kinds import Effect
from trilith.ps.stream import display_name
from trilith.worker.accounting.usability import UsabilityMonitor
from trilith.worker.stream.batching import OffsetSizes
from trilith.worker.stream.preparation import correct_event_times, explode_records, prepare_batches
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.job.plan import Plan
    from trilith.model.features import FeatureSpec
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch

SAMPLE_RECORDS = 1_000
# Partitions whose names differ only in digits form a group. Sample the first, middle and last partition of each group,
# for up to _MOST_GROUPS groups.
_PARTITIONS_PER_GROUP = 3
_MOST_GROUPS = 8
# The total number of samples, and the minimum per partition. A sample is SAMPLE_RECORDS consecutive records.
_SAMPLES = 12
_LEAST_SAMPLES = 3
# A job with more columns than this takes fewer samples, in proportion.
_MANY_COLUMNS = 100
_DIGITS = re.compile(r"\d+")
_US = 1_000_000


@dataclass(frozen=True, slots=True)
class ColumnFacts:
    """Sample statistics of a column that a feature reads.

    missing: The share of examples without a value.
    least, most: The smallest and largest value of a numeric feature.
    distinct: The number of distinct IDs of an ID feature.
    """

    feature: str
    column: str
    missing: float
    least: float | None = None
    most: float | None = None
    distinct: int | None = None


@dataclass(frozen=True, slots=True)
class ReasonFacts:
    """A reason for rejecting records, with their count and the most common offending value, if known."""

    reason: str
    records: int
    value: str | None


@dataclass(frozen=True, slots=True)
class DataFacts:
    """A data profile, computed from samples of a job's stream.

    partitions, looked_at: The number of all partitions, and of the sampled ones.
    total: The number of records in the sampled partitions, or None if unbounded.
    usable: The number of valid records among the sampled `records`.
    positives: The number of positive examples, if the label is binary.
    mean_label: The mean of the label, if it is numeric.
    first_us, last_us: The earliest and latest sampled event time, if records have timestamps.
    retimed: The number of examples whose event time was replaced because it is far ahead of nearby records.
    rejection: The error that would end training, if any.
    """

    partitions: int
    looked_at: int
    total: int | None
    records: int
    usable: int
    examples: int
    positives: int | None
    mean_label: float | None
    first_us: int | None
    last_us: int | None
    columns: Sequence[ColumnFacts]
    reasons: Sequence[ReasonFacts]
    retimed: int = 0
    notes: Sequence[str] = ()
    rejection: SourceError | UnusableDataError | None = None


def profile_data(plan: Plan, first: int | None = None) -> DataFacts:
    """Sample and profile the data of a plan whose source is open.

    first: Sample only within this many records of a partition, which avoids counting them all.
    Raises the errors that would stop training at once: SourceError, or FeatureError for a missing column.
    """
    facts, _ = profile_with_notes(plan, first)
    return facts


def profile_with_notes(
    plan: Plan, first: int | None, *, advises_drop: bool = False
) -> tuple[DataFacts, list[Note]]:
    """Return the result of profile_data(), and its notes with their kinds. See check_values() for `advises_drop`."""
    names = plan.source.partitions()
    chosen = partitions_to_sample(names)
    samples = _SAMPLES * _MANY_COLUMNS // max(len(plan.examples.columns), _MANY_COLUMNS)
    samples_per_partition = max(_LEAST_SAMPLES, samples // max(1, len(chosen)))

    total: int | None = 0  # it becomes None as soon as one partition's length is unknown
    failure: SourceError | None = None
    sampled = _SampleTotals(plan)
    for name in map(in_file_order, chosen):
        try:
            length: int | None = first or plan.source.count_records(name)
        except SourceError as error:
            # Report the first error, and sample the records before it.
            failure = failure or error
            length = error.offset
        if length == BEYOND:  # this number stands for a partition without an end
            length = None

        total = None if total is None or length is None else total + length
        for begin, end in sample_spans(length, samples_per_partition):
            sampled.add(read_span(plan, name, begin, end))

    facts = sampled.to_data_facts(len(names), len(chosen), total, failure)
    notes = sampled.to_notes(advises_drop=advises_drop)
    return replace(facts, notes=[note.text for note in merge_columns(notes)]), notes


def partitions_to_sample(names: Sequence[str], most: int = _PARTITIONS_PER_GROUP) -> list[str]:
    """Choose partitions to sample: up to `most` evenly spaced ones of each group with similar names."""
    groups: dict[str, list[str]] = {}
    for name in names:
        groups.setdefault(_DIGITS.sub("#", display_name(name)), []).append(name)

    chosen = []
    for group in list(groups.values())[:_MOST_GROUPS]:
        indexes = np.linspace(0, len(group) - 1, min(len(group), most))
        chosen += [group[int(index)] for index in indexes]
    return chosen


def sample_spans(
    length: int | None, count: int, size: int = SAMPLE_RECORDS
) -> list[tuple[int, int]]:
    """Return `count` evenly spaced ranges of `size` offsets in a partition of `length` records (None if unbounded).

    A partition that is too short for them is covered completely. An unbounded one gets one range at its start.
    """
    if length is None:
        return [(0, size)]
    if length <= count * size:
        begins = range(0, length, size)
    else:
        begins = np.linspace(0, length - size, count).astype(int).tolist()
    return [(begin, min(begin + size, length)) for begin in begins]


def read_span(plan: Plan, partition: str, begin: int, end: int) -> Iterator[MicroBatch]:
    """Read a range of a partition's offsets with the reader that training uses."""
    explode = plan.examples.explode
    max_jump_s = plan.train.max_jump_s
    reader = StreamReader(
        plan.source,
        plan.examples.event_time,
        columns=source_columns(plan.examples, plan.train),
        batch_size=SAMPLE_RECORDS,
        max_jump_us=None if max_jump_s is None else round(max_jump_s * _US),
        sizes=None if explode is None else OffsetSizes(explode.sizes),
    )
    return reader.read([partition], [{partition: begin}], place=begin, stop=end)


class _SampleTotals:
    """Prepares sampled records as training does, and accumulates their statistics."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._usability = UsabilityMonitor(plan.train.max_unusable)
        self._records = self._examples = self._retimed = 0
        self._labels: list[float] = []
        # Whether a feed's sample has events that are not impressions. Their labels are weights, so the sum of labels
        # is then not the number of clicks.
        self._has_events = False
        self._times: list[int] = []
        # For each reason, how often each offending value occurred. The value is None if it is unknown.
        self._rejected: dict[str, Counter[str | None]] = {}
        # The sampled examples, with their computed columns.
        self._chunks: list[pa.RecordBatch] = []
        self._size_bytes = 0.0
        # Computed columns whose function is not deterministic.
        self._nondeterministic: list[str] = []

    def add(self, sample: Iterator[MicroBatch]) -> None:
        explode = self._plan.examples.explode
        features = self._plan.examples.features
        while self._size_bytes < SAMPLE_BYTES and (raw := next(sample, None)) is not None:
            self._size_bytes += raw.size_bytes
            # The reader marks an implausible event time by making it negative.
            if (raw.event_ts_us < 0).any():
                raw, retimed = correct_event_times(raw)
                self._retimed += retimed
            if len(raw.event_ts_us):
                self._times += [int(raw.event_ts_us.min()), int(raw.event_ts_us.max())]

            if (delay := self._plan.train.delay) is not None:
                _, reasons = delay.arrival_times(raw.columns, raw.event_ts_us)
                raw = raw.reject(reasons, delay.format_times(raw.columns, reasons))

            columns = (raw if explode is None else explode_records(raw, explode)).columns
            self._nondeterministic += nondeterministic_columns(
                features.computed, columns, features.missing
            )
            self._chunks.append(features.with_computed_columns(columns)[0])
            for prepared in prepare_batches([raw], self._plan.examples):
                self._add_batch(prepared)

    def _add_batch(self, prepared: PreparedBatch) -> None:
        records = prepared.records
        batch = prepared.batch
        rejected = records.rejected
        self._records += records.end - records.begin
        self._usability.record(records.end - records.begin, rejected)
        for record in rejected:
            self._rejected.setdefault(record.reason, Counter())[record.value] += 1

        self._examples += batch.size
        if batch.impressions is not None:
            self._has_events |= not batch.has_effect(Effect.IS_IMPRESSION).all()
        if batch.labels is not None:
            first_label = batch.labels if batch.labels.ndim == 1 else batch.labels[:, 0]
            self._labels += first_label[~np.isnan(first_label)].tolist()

    def to_data_facts(
        self, partitions: int, looked_at: int, total: int | None, failure: SourceError | None
    ) -> DataFacts:
        rejection: SourceError | UnusableDataError | None = failure
        try:
            self._usability.check(has_ended=True, has_learned=self._examples > 0)
        except UnusableDataError as error:
            rejection = error

        is_timed = bool(self._times) and not isinstance(self._plan.examples.event_time, OffsetClock)
        is_numeric = self._plan.examples.label.loss.of_numbers
        has_binary_labels = self._plan.train.metrics.has_labels and not (
            is_numeric or self._has_events
        )
        return DataFacts(
            partitions=partitions,
            looked_at=looked_at,
            total=total,
            records=self._records,
            usable=self._records - sum(map(Counter.total, self._rejected.values())),
            examples=self._examples,
            positives=round(sum(self._labels)) if has_binary_labels else None,
            mean_label=float(np.mean(self._labels)) if is_numeric and self._labels else None,
            first_us=min(self._times) if is_timed else None,
            last_us=max(self._times) if is_timed else None,
            columns=[*_column_facts(self._plan.examples.features, self._chunks)],
            reasons=_summarize_rejections(self._rejected),
            retimed=self._retimed,
            rejection=rejection,
        )

    def to_notes(self, *, advises_drop: bool) -> list[Note]:
        """Return the notes about the first records, followed by those that only this larger sample reveals."""
        plan = self._plan
        first_notes = collect_notes(
            plan.task.job,
            plan.examples,
            plan.source,
            workers=plan.train.workers,
            advises_drop=advises_drop,
        )
        sample_notes = check_values(plan.examples, self._chunks, advises_drop=advises_drop)
        notes = merge_notes(first_notes, sample_notes)
        for column in dict.fromkeys(self._nondeterministic):
            notes.append(Note(NoteKind.SETTING, nondeterminism_warning(column), column))
        return relevant_notes(notes, plan.task.job)


def _column_facts(features: FeatureSpec, chunks: list[pa.RecordBatch]) -> Iterator[ColumnFacts]:
    """Yield the statistics of each column that a feature reads."""
    if not chunks:
        return
    examples = concat_batches(chunks)
    rows = InputRows(examples, np.zeros(len(examples), np.int64), features.missing)
    extracted = features.extract(examples, rows.event_ts_us)

    for feature in features.features:
        for column in feature.columns:
            least = most = distinct = None
            is_absent = np.zeros(rows.size, np.bool_)
            if feature.reads == "number":
                numbers = read_numbers(feature, column, rows)
                is_absent = numbers.missing_mask
                if len(finite := numbers.values[np.isfinite(numbers.values)]):
                    least = float(finite.min())
                    most = float(finite.max())
            elif feature.is_vector:
                vectors = extracted.dense[:, features.layout.dense_slices[feature.name]]
                # A vector counts as absent if all its components are 0 or NaN.
                is_absent[:] = ~np.nan_to_num(vectors).any(axis=1)
            elif isinstance(feature, FidFeature):
                ids = extracted.columns[feature.name]
                is_absent = is_missing(ids.fids) if ids.offsets is None else ids.lengths == 0
                distinct = len(pa.array(ids.fids[~is_missing(ids.fids)]).unique())

            missing = int(is_absent.sum()) / max(1, rows.size)
            yield ColumnFacts(feature.name, column, missing, least, most, distinct)


def _summarize_rejections(values_by_reason: Mapping[str, Counter[str | None]]) -> list[ReasonFacts]:
    facts = []
    for reason, values in values_by_reason.items():
        known = (value for value, _ in values.most_common() if value is not None)
        facts.append(ReasonFacts(reason, values.total(), next(known, None)))
    return sorted(facts, key=lambda fact: -fact.records)
