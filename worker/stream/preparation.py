"""Conversion of micro-batches of raw records to training batches. Unusable rows are rejected."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.ingest.arrow import arrow_array
from trilith.ingest.joiner.delayed import COLUMNS, SHOWN_AT, delay_column, with_delay_columns
from trilith.ingest.joiner.spec import TIME
from trilith.ingest.sources.passes import LABELS, pass_number
from trilith.ingest.stream.events import (
    ACTION_DELAY,
    LABELED,
    NO_TIME,
    NOT,
    OUTSIDE,
    SHOWN,
    count_only_mask,
    counting_mode_mask,
    has_final_labels,
    replace_bad_times,
)
from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.values import format_scalar
from trilith.model.features.id_names import extract_id_strings
from trilith.model.features.slates import are_slates_contiguous
from trilith.model.fids import IDENTITY_BITS
from trilith.model.labeling.heads import HeadLabels
from trilith.model.recommender.events import EventWeights
from trilith.worker.metrics.repeats import row_hashes
from trilith.worker.stream.delayed import Arrivals, is_labeled

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import F32, F64, I64, U64, Bool
    from trilith.base.clock import Clock
    from trilith.model.assembly.assemble import BadRow, ExampleSpec
    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.model.assembly.explode import ExplodeSpec
    from trilith.model.assembly.label_delay import LabelDelay
    from trilith.model.batch import Batch, IdTexts, Lookup
    from trilith.worker.stream.event_keys import EventKeys, UniqueEvents
    from trilith.worker.stream.micro_batch import MicroBatch

TOO_FAR_AHEAD = "event time too far ahead of the records around it, as those of its whole batch"


class CountedExamples(NamedTuple):
    """The examples that update stateful features such as counts, including those not used for training.

    batch: Their features. groups: Their slate numbers. places: Their indices in the stream.
    learned: Each training example's index in `batch`, or -1 if already counted. None means the same order.
    numbers: The values whose means are tracked (model.assembly.assemble), if any.
    views: A mask of the rows that count as impressions, or None for all. The others count only outcomes.
    stores: A mask of the rows whose attributes are stored, or None for those of `views`.
    is_late: Whether the stored state may include later events, so that no example may use it.
    """

    batch: Batch
    groups: I64
    places: I64
    learned: I64 | None = None
    numbers: F64 | None = None
    views: Bool | None = None
    stores: Bool | None = None
    is_late: bool = False

    def with_training_rows(self, rows: I64) -> CountedExamples:
        """Return a copy that trains only on `rows`. All examples still update stateful features."""
        return self._replace(learned=rows if self.learned is None else self.learned[rows])

    def without_examples(self, places: I64, rows: I64) -> CountedExamples:
        """Remove the examples whose stream indices are in `places`. `rows` are the training rows to keep."""
        left = ~np.isin(self.places, places)
        own, learned = np.flatnonzero(left), self.learned
        if learned is not None:
            learned = learned[rows]
            learned = np.where(learned < 0, -1, (np.cumsum(left) - 1)[learned])
        return CountedExamples(
            batch=select_rows(self.batch, own),
            groups=self.groups[own],
            places=self.places[own],
            learned=learned,
            numbers=None if self.numbers is None else self.numbers[own],
            views=None if self.views is None else self.views[own],
            stores=None if self.stores is None else self.stores[own],
            is_late=self.is_late,
        )


class CatalogUpdates(NamedTuple):
    """The number of a batch's catalog updates, and the items that they make recommendable.

    items: The feature IDs of those items and of their named attribute values, by embedding table.
    names: Their original strings.
    event_ts_us: The time of the latest update.
    """

    records: int
    items: Mapping[str, U64]
    names: IdTexts | None
    event_ts_us: int


@dataclass(frozen=True, slots=True)
class PreparedBatch:
    """A training batch with the records it was made from. Row i of both is the same example.

    retimed: The number of rows whose event time was replaced. repeated: The number of dropped duplicates.
    lookups: The batch's embedding lookups, if they were built once for several models.
    replayed: The number of replayed examples at the batch's end, which have no record (worker.stream.replay).
    keys: The deduplication keys of all usable records, including those that negative sampling dropped.
    seen: The examples that update count and sequence features, and the state of the selection rules.
    updates: The batch's catalog updates, if it has any. Their attributes are in `seen`.
    arrivals: Set in a replay with delayed labels. `batch` then has the labeled examples, and `seen` has all.
    raw: In a closed loop, the records as they were read, before any were rejected or sampled.
    notes: Warnings about how the labels and weights were read.
    counts: The weights of the records in metrics, if `batch` divides them among repeats (worker.stream.counts).
    frozen: Each label's frozen prediction for some current or upcoming examples, by example_keys().
    """

    records: MicroBatch
    batch: Batch
    retimed: int = 0
    lookups: Mapping[str, Lookup] | None = None
    replayed: int = 0
    keys: EventKeys | None = None
    repeated: int = 0
    seen: CountedExamples | None = None
    updates: CatalogUpdates | None = None
    arrivals: Arrivals | None = None
    raw: MicroBatch | None = None
    notes: Collection[str] = ()
    counts: F32 | None = None
    frozen: Mapping[int, Sequence[float]] | None = None

    def example_keys(self) -> list[int]:
        """Identify each new example by its features and its place in the stream, whatever batch it is in."""
        places, hashes = self.records.places, self.batch.hashes
        keys: I64 = places if hashes is None else places + hashes[: len(places)].view(np.int64)
        return list(keys.tolist())

    def with_lookups(self, lookups: Mapping[str, Lookup]) -> PreparedBatch:
        return replace(self, lookups=lookups)

    def mark_already_trained(self, first: int) -> PreparedBatch:
        """Mark the examples from row `first` on as trained on before, so that they are not counted again."""
        rows, seen = np.arange(self.batch.size), self.seen if first else None
        if seen is not None:
            learned = rows[:first] if seen.learned is None else seen.learned
            seen = seen._replace(learned=np.append(learned, np.full_like(rows[first:], -1)))
        return replace(self, batch=replace(self.batch, repeats=rows >= first), seen=seen)

    def mark_late(self) -> PreparedBatch:
        """Mark the stored state as possibly later than this batch, so that no example uses it."""
        if self.seen is None:
            return self
        seen = self.seen._replace(learned=np.full(self.batch.size, -1), is_late=True)
        return replace(self, seen=seen)

    @property
    def slates(self) -> I64 | None:
        """Each example's slate number, or None if each example is its own slate."""
        records = self.records
        starts = records.slate_starts
        if records.slates is None and (starts[1:] != starts[:-1]).all():
            return None
        return np.append(starts, -1 - np.arange(self.replayed))

    @property
    def counted(self) -> CountedExamples:
        """The examples in whole slates, as stateful features see them. Replayed examples have no slate."""
        if self.seen is not None:
            return self.seen
        return CountedExamples(self.batch, self.records.slate_starts, self.records.places)

    @property
    def without_replayed(self) -> PreparedBatch:
        """A view of the batch without its replayed examples."""
        if not self.replayed and self.counts is None:
            return self
        own = self.batch.slice(slice(0, self.batch.size - self.replayed), self.batch.spans)
        own = own if self.counts is None else replace(own, weights=self.counts)
        return replace(self, batch=own, replayed=0, counts=None)

    def reject_rows(self, rows: I64, reason: str) -> tuple[PreparedBatch, I64]:
        """Reject the records of `rows`. Return the batch without them, and the indices of the rows kept."""
        good = self.records.reject(dict.fromkeys(rows.tolist(), reason))
        left = np.flatnonzero(np.isin(self.records.places, good.places))
        batch = select_rows(self.batch, left)
        kept = PreparedBatch(
            good, batch, self.retimed, repeated=self.repeated, updates=self.updates
        )
        return replace(kept, arrivals=self.arrivals, raw=self.raw), left

    def split_every(self, n: int) -> Iterator[PreparedBatch]:
        """Split the batch into views of n records. Requires one example per record and no corrected times.

        The counted examples, if any, must be those of `batch`.
        """
        keys = self.keys
        for rows, part in self.records.split_every(n):
            own = None if keys is None else keys.slice_by_position(part.begin, part.end)
            batch, seen = self.batch.slice(rows, part.spans), None
            if self.seen is not None and batch.size:
                seen = CountedExamples(batch, part.slate_starts, part.places)
            yield PreparedBatch(part, batch, keys=own, seen=seen, notes=self.notes)


def prepare_batches(
    stream: Iterable[MicroBatch],
    examples: ExampleSpec,
    clock: Clock,
    size_at: Callable[[int], int] | None = None,
    unique: UniqueEvents | None = None,
    delay: LabelDelay | None = None,
    *,
    keeps_raw: bool = False,
) -> Iterator[PreparedBatch]:
    """Convert each micro-batch to a training batch, stamped with the wall time at which it was read.

    Raises model.errors.FeatureError if the records lack a column that the features need.
    size_at: Returns the batch size at a position. Larger micro-batches are prepared at once and then split, which
        makes small batches much cheaper.
    delay: Set if the stream comes from worker.stream.delayed.
    """
    for raw, prepared in _prepare_unsampled(stream, examples, clock, size_at, unique, delay):
        if keeps_raw:
            own = prepared.records
            if (raw.begin, raw.end) != (own.begin, own.end):
                raw = raw.split_at(own.begin)[1].split_at(own.end)[0]
            prepared = replace(prepared, raw=raw)
        if examples.sampling is not None:
            from trilith.worker.stream.negatives import downsample

            records, batch, rows = downsample(prepared.records, prepared.batch, examples.sampling)
            seen = prepared.seen
            if seen is not None and rows is not None:
                seen = seen.with_training_rows(rows)
            prepared = replace(prepared, records=records, batch=batch, seen=seen)
        yield prepared


def _prepare_unsampled(
    stream: Iterable[MicroBatch],
    examples: ExampleSpec,
    clock: Clock,
    size_at: Callable[[int], int] | None,
    unique: UniqueEvents | None,
    delay: LabelDelay | None,
) -> Iterator[tuple[MicroBatch, PreparedBatch]]:
    """Yield training batches without negative sampling, each with the micro-batch that contains it."""
    for raw in stream:
        if delay is not None:
            yield raw, _prepare_batch(raw, examples, clock, unique, Arrivals.from_batch(raw, delay))
        elif (
            size_at is None
            or raw.is_grown
            or raw.end - raw.begin <= (batch_size := size_at(raw.begin))
        ):
            yield raw, _prepare_batch(raw, examples, clock, unique)
        elif (whole := _prepare_as_one_batch(raw, examples, clock, unique)) is None:
            for _, part in raw.split_every(batch_size):
                yield part, _prepare_batch(part, examples, clock, unique)
        else:
            for piece in whole.split_every(batch_size):
                yield raw, piece


def _prepare_as_one_batch(
    raw: MicroBatch, examples: ExampleSpec, clock: Clock, unique: UniqueEvents | None
) -> PreparedBatch | None:
    """Prepare several batches as one, or return None if the result would depend on where they are split.

    This is the case with replacement times, catalog updates and records that are only counted.
    """
    is_tallied = examples.features.is_stateful and count_only_mask(raw.columns) is not None
    if is_tallied or (raw.event_ts_us < 0).any():
        return None
    # Pair counts, the only state of such a job, do not use ranks.
    whole = _prepare_batch(replace(raw, ranks=None), examples, clock, unique)
    return whole if whole.seen is None or whole.seen.batch is whole.batch else None


def _prepare_batch(
    raw: MicroBatch,
    examples: ExampleSpec,
    clock: Clock,
    unique: UniqueEvents | None,
    arrivals: Arrivals | None = None,
) -> PreparedBatch:
    records = raw if examples.explode is None else explode_records(raw, examples.explode)
    retimed = 0
    if (records.event_ts_us < 0).any():
        records, retimed = correct_event_times(records)
    counters = None
    if (is_counter := count_only_mask(records.columns)) is not None:
        counters = records.select_rows(np.flatnonzero(is_counter))
        records = records.select_rows(np.flatnonzero(~is_counter))
    event_ts_us = records.event_ts_us
    if isinstance(examples.event_time, OffsetClock):
        event_ts_us = examples.event_time.event_times_us(records.places)
    elif arrivals is not None:
        shown_us = delay_column(records.columns, SHOWN_AT)
        event_ts_us = np.where(is_labeled(records.columns), shown_us, event_ts_us)
    assembled = examples.assemble(
        records.columns, event_ts_us, records.spans, ingest_us=clock.now_us()
    )
    bad, batch, numbers = assembled.bad_rows, assembled.batch, assembled.numbers
    described, notes = None, assembled.notes
    if (
        counters is not None
        and examples.label.loss.heads
        and counting_mode_mask(counters.columns, LABELED).any()
    ):
        notes = [
            *notes,
            (
                "only the click is trained, because these examples come from a feed, which sends its other labels "
                "later; add a `candidates` section to train them, or keep only the click in labels"
            ),
        ]
    if bad and (rule := examples.catalog_update_rule) is not None:
        records, bad, described = _extract_catalog_updates(
            records, event_ts_us, bad, rule, examples
        )
    if bad and is_counter is not None and not isinstance(examples.label, EventWeights):
        records, bad = _skip_feed_only_events(records, bad, examples.catalog_update_rule)
    good = records.reject({b.row: b.reason for b in bad}, {b.row: b.value for b in bad})
    if len(good.places) < batch.size:
        # Some examples were rejected because of other examples of the same record.
        usable = np.ones(len(records.places), np.bool_)
        usable[[b.row for b in bad]] = False
        kept = np.isin(records.places[usable], good.places)
        batch = select_rows(batch, np.flatnonzero(kept))
        numbers = None if numbers is None else numbers[kept]
    is_timed = not isinstance(examples.event_time, OffsetClock)
    batch = replace(batch, hashes=row_hashes(batch, is_timed=is_timed))
    if examples.named:
        columns, _ = examples.features.with_computed_columns(good.columns)
        texts = extract_id_strings(examples.named, columns, examples.features.missing)
        batch = replace(batch, names=texts)
    features, seen = examples.features, None
    labeled = None if arrivals is None else is_labeled(good.columns)
    new = slice(None) if labeled is None else ~labeled
    keys = None if unique is None else unique.keys(raw, good.places[new], batch.event_ts_us[new])
    if features.is_stateful or features.selection or described or arrivals is not None:
        seen = (
            CountedExamples(batch, good.slate_starts, good.places, numbers=numbers)
            if batch.size
            else None
        )
        # An unknown label counts as no click. A number has no such default.
        blank = np.nan if features.pair_counts and features.pair_counts.shares else 0.0
        if seen is not None and labeled is not None:
            seen = _count_at_arrival(seen, labeled, good.event_ts_us, blank)
        if counters is not None and features.counts_actions:
            seen, good = _add_count_only_records(seen, good, counters, examples)
        elif seen is not None and not are_slates_contiguous(seen.groups):
            seen = _split_reads_from_counts(seen, blank)
        if seen is not None and features.drawn is not None:
            # A drawn negative repeats the attributes of an old record, or those of another item.
            seen = seen._replace(stores=np.asarray(seen.batch.labels) > 0)
        if described is not None:
            seen = _insert_catalog_updates(seen, described.examples)
        if seen is not None and raw.ranks is not None:
            seen = seen._replace(batch=replace(seen.batch, ranks=raw.partitions_at(seen.places)))
    updates = None if described is None else described.updates
    prepared = PreparedBatch(
        good, batch, retimed, keys=keys, seen=seen, updates=updates, notes=notes
    )
    return prepared if arrivals is None else _keep_labeled(prepared, arrivals)


def _count_at_arrival(
    seen: CountedExamples, labeled: Bool, arrived_us: I64, blank: float
) -> CountedExamples:
    """Count a view when an example is shown, and its outcomes when its label arrives, as the joiner does."""
    labels, numbers = np.array(seen.batch.labels), seen.numbers
    labels[~labeled] = blank
    return seen._replace(
        batch=replace(seen.batch, labels=labels, event_ts_us=arrived_us),
        numbers=None if numbers is None else np.where(labeled[:, None], numbers, np.nan),
        views=~labeled,
    )


def _keep_labeled(prepared: PreparedBatch, arrivals: Arrivals) -> PreparedBatch:
    """Train only on the examples whose labels have arrived. Unusable records were counted when shown."""
    records, rows = prepared.records, np.flatnonzero(is_labeled(prepared.records.columns))
    records = replace(
        records.select_rows(rows),
        invalid_records=[
            invalid
            for invalid in records.invalid_records
            if pass_number(invalid.record.partition) != LABELS
        ],
        skipped=max(0, records.skipped - arrivals.label_count + int(arrivals.is_labeled.sum())),
    )
    batch, seen = select_rows(prepared.batch, rows), prepared.seen
    if prepared.batch.names is not None and len(rows):
        fids = batch.packed_columns().compact().fids
        batch = replace(batch, names=prepared.batch.names.subset(fids))
    seen = None if seen is None else seen.with_training_rows(rows)
    return replace(prepared, records=records, batch=batch, seen=seen, arrivals=arrivals)


class _CatalogExamples(NamedTuple):
    """A batch's catalog updates, as examples that only store their attributes."""

    examples: CountedExamples
    updates: CatalogUpdates


def _extract_catalog_updates(
    records: MicroBatch,
    event_ts_us: I64,
    bad: Sequence[BadRow],
    rule: UpdateRule,
    examples: ExampleSpec,
) -> tuple[MicroBatch, Sequence[BadRow], _CatalogExamples | None]:
    """Take the valid catalog updates out of the rows that are no examples. Also return the other bad rows."""
    rows = np.array([bad_row.row for bad_row in bad])
    if SHOWN_AT in records.columns.schema.names:
        rows = rows[~is_labeled(records.columns)[rows]]
    rows = rows[rule.matches(records.select_rows(rows).columns)] if len(rows) else rows
    if not len(rows):
        return records, bad, None
    found = examples.assemble_updates(records.select_rows(rows).columns, event_ts_us[rows])
    reasons = {bad_row.row: bad_row for bad_row in bad}
    reasons |= {int(rows[bad_row.row]): bad_row for bad_row in found.bad_rows}
    rows = np.delete(rows, [bad_row.row for bad_row in found.bad_rows])
    own, left = records.select_rows(rows), np.delete(np.arange(len(records.places)), rows)
    for row in rows.tolist():
        del reasons[row]
    bad = [
        replace(bad_row, row=int(np.searchsorted(left, row))) for row, bad_row in reasons.items()
    ]
    if not len(rows):
        return records, bad, None
    features, items, names = examples.features, {}, None
    if item := features.recommended:
        named = [
            feature for feature in examples.named if item in (feature.name, feature.attribute_of)
        ]
        columns, _ = features.with_computed_columns(own.columns)
        names = extract_id_strings(named, columns, features.missing)
        for table in {feature.table for feature in named}:
            slots = [feature.slot for feature in named if feature.table == table]
            items[table] = names.fids[np.isin(names.fids >> np.uint64(IDENTITY_BITS), slots)]
    views = np.zeros(len(rows), np.bool_)
    counted = CountedExamples(
        found.batch,
        groups=own.places,
        places=own.places,
        numbers=found.numbers,
        views=views,
        stores=~views,
    )
    updates = CatalogUpdates(len(rows), items, names, int(event_ts_us[rows].max()))
    return records.select_rows(left), bad, _CatalogExamples(counted, updates)


def _skip_feed_only_events(
    records: MicroBatch, bad: Sequence[BadRow], rule: UpdateRule | None
) -> tuple[MicroBatch, Sequence[BadRow]]:
    """Skip the bad rows that only a feed can use. Invalid catalog updates stay among the bad rows."""
    rows = np.array([bad_row.row for bad_row in bad])
    rows = np.sort(rows[counting_mode_mask(records.columns, OUTSIDE)[rows]])
    if rule is not None and len(rows):
        rows = rows[~rule.matches(records.select_rows(rows).columns)]
    left, skipped = np.delete(np.arange(len(records.places)), rows), {*rows.tolist()}
    bad = [replace(b, row=int(np.searchsorted(left, b.row))) for b in bad if b.row not in skipped]
    return replace(records.select_rows(left), skipped=records.skipped + len(rows)), bad


def _insert_catalog_updates(
    seen: CountedExamples | None, updates: CountedExamples
) -> CountedExamples:
    """Insert catalog updates among the counted examples, each before the first slate that begins after it."""
    if seen is None:
        return updates._replace(learned=np.empty(0, np.int64))
    size = seen.batch.size
    at = np.searchsorted(np.maximum.accumulate(seen.groups), updates.places, side="right")
    order = np.insert(np.arange(size), at, size + np.arange(updates.batch.size))
    learned = np.arange(size) if seen.learned is None else seen.learned
    views = np.ones(size, np.bool_) if seen.views is None else seen.views
    stores = views if seen.stores is None else seen.stores

    def interleave(own: Any, more: Any) -> Any:
        return None if own is None else np.concatenate([own, more])[order]

    return CountedExamples(
        batch=select_rows(concat_batches([seen.batch, updates.batch]), order),
        groups=interleave(seen.groups, updates.groups),
        places=interleave(seen.places, updates.places),
        learned=np.where(learned < 0, -1, np.argsort(order)[learned]),
        numbers=interleave(seen.numbers, updates.numbers),
        views=interleave(views, updates.views),
        stores=interleave(stores, updates.stores),
    )


def _split_reads_from_counts(seen: CountedExamples, blank: float) -> CountedExamples:
    """Duplicate each example, so that interleaved slates see statistics as of the slate's start.

    One copy reads the counts where its slate begins, and the other updates them in stream order.
    """
    batch, n = seen.batch, seen.batch.size
    _, first, slate = np.unique(seen.groups, return_index=True, return_inverse=True)
    order = np.argsort(np.append(2 * first[slate], 2 * np.arange(n) + 1), kind="stable")
    rows, is_counted = order % n, order >= n
    twice = select_rows(batch, rows)
    twice.event_ts_us[~is_counted] = batch.event_ts_us[first[slate]][rows[~is_counted]]
    if twice.labels is not None:
        twice.labels[~is_counted] = blank
    numbers = seen.numbers
    return CountedExamples(
        batch=twice,
        groups=np.where(is_counted, -1, seen.groups[rows]),
        places=seen.places[rows],
        learned=np.argsort(order)[:n],
        numbers=None if numbers is None else np.where(is_counted[:, None], numbers[rows], np.nan),
        views=is_counted if seen.views is None else is_counted & seen.views[rows],
    )


def _add_count_only_records(
    seen: CountedExamples | None, good: MicroBatch, counters: MicroBatch, examples: ExampleSpec
) -> tuple[CountedExamples | None, MicroBatch]:
    """Return the examples that update statistics, if any, and `good` with the invalid records of deferred labels.

    The former are the valid count-only records in `counters`, plus the training examples not yet counted.
    """
    columns, shown_us, counted_us = _at_impression_time(counters, examples)
    if isinstance(examples.label, HeadLabels):
        examples = replace(examples, label=examples.label.without_conditions())
    found = examples.assemble(columns, shown_us)
    if found.bad_rows:
        # The example of any other count-only record has the same fault, and reports it.
        is_label = counting_mode_mask(counters.columns, LABELED)
        reasons = {bad.row: bad.reason for bad in found.bad_rows if is_label[bad.row]}
        invalid = replace(counters, invalid_records=good.invalid_records).reject(reasons)
        good = replace(good, invalid_records=invalid.invalid_records)
        usable = np.delete(np.arange(len(shown_us)), [bad.row for bad in found.bad_rows])
        counters, counted_us = counters.select_rows(usable), counted_us[usable]
    batch = replace(found.batch, event_ts_us=counted_us)
    further = 0 if examples.impressions is None else len(examples.impressions.labels)
    if further or has_final_labels(columns):
        batch, counters = _keep_trained_labels(batch, counters, further)
    groups, views = counters.slate_starts, counting_mode_mask(counters.columns, SHOWN)
    learned = np.full(len(good.places), -1)
    counted = CountedExamples(batch, groups, counters.places, learned, views=views)
    if seen is not None and len(own := np.flatnonzero(~counting_mode_mask(good.columns, NOT))):
        learned[own] = np.arange(len(own))
        counted = CountedExamples(
            concat_batches([select_rows(seen.batch, own), batch]),
            np.concatenate([seen.groups[own], groups]),
            np.concatenate([seen.places[own], counters.places]),
            learned,
            views=np.append(np.ones(len(own), np.bool_), views),
        )
    return counted if counted.batch.size else None, good


def _keep_trained_labels(
    batch: Batch, counters: MicroBatch, further: int
) -> tuple[Batch, MicroBatch]:
    """Drop the records of deferred labels, unless they train one of the `further` labels in Batch.impressions."""
    is_kept = ~counting_mode_mask(counters.columns, LABELED)
    if further and batch.impressions is not None and batch.labels is not None:
        batch.labels[~is_kept] = 0  # the click has been counted
        batch.impressions[is_kept, -further:] = np.nan
        is_kept |= ~np.isnan(batch.impressions[:, -further:]).all(axis=1)
    rows = np.flatnonzero(is_kept)
    return select_rows(batch, rows), counters.select_rows(rows)


def _at_impression_time(
    counters: MicroBatch, examples: ExampleSpec
) -> tuple[pa.RecordBatch, I64, I64]:
    """Return count-only records as of their impressions, the impressions' times, and the times to count them at.

    As in a replay, an action counts at its own time, but for the impression's IDs, such as its hour of the day.
    """
    columns, times_us = counters.columns, counters.event_ts_us
    if ACTION_DELAY not in columns.schema.names or isinstance(examples.event_time, OffsetClock):
        return columns, times_us, times_us
    delays_us = np.nan_to_num(parse_numbers(columns[ACTION_DELAY]).values).astype(np.int64)
    if examples.event_time.column != TIME:  # the joiner copies other columns from the impression
        return columns, times_us, times_us + delays_us
    shown_us = times_us - delays_us
    at = columns.schema.get_field_index(TIME)
    return columns.set_column(at, TIME, arrow_array(shown_us)), shown_us, times_us


def correct_event_times(records: MicroBatch) -> tuple[MicroBatch, int]:
    """Replace untrusted event times, and return the records and the number of replacements.

    A row with NO_TIME gets the time of the previous row, or of the next one at the start of the batch. If no
    row has a time, all are rejected.
    """
    times = replace_bad_times(records.event_ts_us)
    is_timed = times != NO_TIME
    if not is_timed.any():
        return records.reject(dict.fromkeys(range(len(is_timed)), TOO_FAR_AHEAD)), 0
    own = np.where(is_timed, np.arange(len(is_timed)), int(is_timed.argmax()))
    retimed = int(np.count_nonzero(records.event_ts_us < 0))
    return replace(records, event_ts_us=times[np.maximum.accumulate(own)]), retimed


def explode_records(records: MicroBatch, spec: ExplodeSpec) -> MicroBatch:
    """Expand each record to one row per example. Records without an example are rejected."""
    found = spec.explode(records.columns)
    reasons = {row: rejection.reason for row, rejection in found.rejections.items()}
    values = {
        row: format_scalar(records.columns.column(rejection.column)[row])
        for row, rejection in found.rejections.items()
    }
    columns = found.columns
    if SHOWN_AT in records.columns.schema.names:
        kept = (delay_column(records.columns, name)[found.records] for name in COLUMNS)
        columns = with_delay_columns(columns, *kept)
    return replace(
        records.reject(reasons, values),
        places=records.places[found.records],
        columns=columns,
        event_ts_us=records.event_ts_us[found.records],
        slates=records.slate_starts_at(found.records),
    )
