"""Conversion of micro-batches of raw records to training batches. Unusable rows are rejected.

A record's Kind determines its effects, such as whether it is trained on (docs/design/record-kinds.md). Kind.EXAMPLE is
0, and `kinds` is None if all records have that kind. A joiner's stream is *tallied*: a column gives each record's kind.
It sends views and actions at once as *counters*, which only update state, and later the JOINED examples, which must not
be counted again. A replay with a label delay instead delivers each record as UNLABELED, and later as LATE_LABEL.
A feed's joiner also passes on OUTSIDE records, which belong to no impression, such as a purchase made elsewhere. In a
replay, the first copy of such a record is UNLABELED_OUTSIDE. Invalid records of these two kinds are skipped silently.

A job with `features.counts_actions` updates its state from the counters. Other jobs ignore the counters, and update
their state from the joined examples.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.joiner.delayed import COLUMNS, SHOWN_AT, delay_column, with_delay_columns
from trilith.ingest.sources.ordering.passes import LABELS, pass_number
from trilith.ingest.stream.events import NO_TIME, replace_bad_times
from trilith.ingest.stream.joiner_marks import is_tallied, tally_kinds
from trilith.model.assembly.assemble import AssembledBatch, select_rows
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.columns.values import format_scalar
from trilith.model.features.id_names import extract_id_strings
from trilith.model.features.slates import are_slates_contiguous
from trilith.model.record_kinds import Effect, Kind, has_effect, is_kind
from trilith.worker.metrics.repeats import row_hashes
from trilith.worker.outcomes import Outcome
from trilith.worker.stream import state_records
from trilith.worker.stream.counted import CountedExamples
from trilith.worker.stream.delayed import Arrivals
from trilith.worker.stream.negatives import sampled_rows

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, I64, U8
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.model.assembly.explode import ExplodeSpec
    from trilith.model.assembly.label_delay import LabelDelay
    from trilith.model.batch import Batch, Lookup
    from trilith.model.calibration import NegativeSampling
    from trilith.worker.stream.event_keys import EventKeys, UniqueEvents
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.state_records import CatalogUpdates

TOO_FAR_AHEAD = Reason(
    "event time too far ahead of the records around it, as those of its whole batch",
    ReasonCode.TIME_JUMP,
)
_ONLY_THE_CLICK = (
    "only the click is trained, because these examples come from a feed, which sends its other labels "
    "later; add a `candidates` section to train them, or keep only the click in labels"
)


@dataclass(frozen=True, slots=True)
class PreparedBatch:
    """A training batch with the records it was made from. Row i of both is the same example.

    retimed: The number of rows whose implausible event time was replaced.
    lookups: The batch's embedding lookups, if they were built once for several models.
    replayed: The number of old examples that train.replay appended to `batch`. They have no row in `records`.
    keys: The deduplication keys of all usable records, including those that negative sampling dropped.
    repeated: The number of records that were dropped as duplicates.
    seen: The records that read or update state, such as statistics and histories. Some may not be trained on.
    updates: The batch's catalog updates, if it has any. Their attributes are in `seen`.
    arrivals: The source of each record, in a replay with delayed labels. `batch` then has only the examples whose
        labels have arrived.
    raw: In a closed loop, the records as they were read, before any were rejected or sampled.
    notes: Warnings about how the labels and weights were read.
    counts: Each record's full weight, for the metrics. It is set if worker.stream.counts has divided the weights in
        `batch` among several copies of each record.
    frozen: The predictions that worker.lookahead made in advance for some examples of this or later batches. It maps a
        key from example_keys() to one prediction per label.
    covered_us: In a job with a TTL, the event time that the batch spans, without its longest pause.

    The training examples (`batch`) and the state records (`seen.batch`) can have different rows. `seen.training_rows`
    links them: for each training example, it has the row of `seen.batch` at which the example reads the state, or -1 if
    the example must not read the current state. That array is stored in `seen.learned`, which is None if both batches
    have the same rows. The property `counted` is `seen` with a fallback for None.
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
    covered_us: int = 0

    def example_keys(self) -> list[int]:
        """Return a key for each example that is not replayed, from its features and its index in the stream.

        The key does not depend on how the stream is divided into batches.
        """
        places = self.records.places
        hashes = self.batch.hashes
        keys: I64 = places if hashes is None else places + hashes[: len(places)].view(np.int64)
        return list(keys.tolist())

    def with_lookups(self, lookups: Mapping[str, Lookup]) -> PreparedBatch:
        return replace(self, lookups=lookups)

    def mark_already_trained(self, first: int) -> PreparedBatch:
        """Mark the examples from row `first` on as repeats, which do not update statistics or calibration again.

        If `first` is 0, the whole batch is a repeat, and `seen` is dropped. Otherwise the repeats must have just been
        appended to `batch`, and they get no row in `seen`.
        """
        rows = np.arange(self.batch.size)
        seen = self.seen if first else None
        if seen is not None:
            no_state_rows = np.full_like(rows[first:], -1)
            seen = seen._replace(learned=np.append(seen.training_rows, no_state_rows))
        return replace(self, batch=replace(self.batch, repeats=rows >= first), seen=seen)

    def mark_late(self) -> PreparedBatch:
        """Return a copy whose examples do not use the stored state, because that state may include later events."""
        if self.seen is None:
            return self
        no_state_rows = np.full(self.batch.size, -1)
        seen = self.seen._replace(learned=no_state_rows, is_late=True)
        return replace(self, seen=seen)

    @property
    def slates(self) -> I64 | None:
        """Each example's slate number, or None if each example is its own slate."""
        records = self.records
        starts = records.slate_starts
        # Even without `slates`, the rows of one exploded record form a slate. They have equal starts.
        if records.slates is None and (starts[1:] != starts[:-1]).all():
            return None
        # Each replayed example gets its own negative number.
        return np.append(starts, -1 - np.arange(self.replayed))

    @property
    def counted(self) -> CountedExamples:
        """The records that read or update state. They are `seen`, or the training examples if `seen` is None."""
        if self.seen is not None:
            return self.seen
        return CountedExamples(self.batch, self.records.slate_starts, self.records.places)

    @property
    def without_replayed(self) -> PreparedBatch:
        """A view of the batch without the older examples that train.replay appended."""
        if not self.replayed and self.counts is None:
            return self
        batch = self.batch.slice(slice(0, self.batch.size - self.replayed), self.batch.spans)
        batch = batch if self.counts is None else replace(batch, weights=self.counts)
        return replace(self, batch=batch, replayed=0, counts=None)

    def select_examples(self, rows: I64, others: Outcome) -> PreparedBatch:
        """Return a copy that trains only on `rows` and on the replayed examples. All records still update state.

        others: The outcome of the records that lose their examples.
        """
        kept = np.append(rows, np.arange(self.batch.size - self.replayed, self.batch.size))
        seen = self.seen
        if seen is not None:
            seen = seen._replace(learned=seen.training_rows[kept])

        removed = np.delete(self.records.places, rows)
        records = self.records.select_rows(rows).with_outcome(others, removed)
        batch = select_rows(self.batch, kept)
        if self.batch.names is not None and batch.size:  # keep the strings of the remaining IDs
            fids = batch.packed_columns().compact().fids
            batch = replace(batch, names=self.batch.names.subset(fids))
        return replace(self, records=records, batch=batch, lookups=None, seen=seen)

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
        """Split the batch into views of n records.

        Each record must have at most one example, and no event time may have been replaced. If `seen` is set, it must
        hold the same rows as `batch`.
        """
        keys = self.keys
        for rows, part in self.records.split_every(n):
            part_keys = None if keys is None else keys.slice_by_position(part.begin, part.end)
            batch = self.batch.slice(rows, part.spans)
            seen = None
            if self.seen is not None and batch.size:
                seen = CountedExamples(batch, part.slate_starts, part.places)
            yield PreparedBatch(part, batch, keys=part_keys, seen=seen, notes=self.notes)


def prepare_batches(
    stream: Iterable[MicroBatch],
    examples: ExampleSpec,
    size_at: Callable[[int], int] | None = None,
    unique: UniqueEvents | None = None,
    delay: LabelDelay | None = None,
    *,
    keeps_raw: bool = False,
) -> Iterator[PreparedBatch]:
    """Convert each micro-batch to a training batch.

    Raises model.errors.FeatureError if the records lack a column that the features need.
    size_at: Returns the batch size at a position. Larger micro-batches are prepared at once and then split, which
        makes small batches much cheaper. Such micro-batches may occur only in a job that has no state except pair
        counts. The caller ensures this (job.opening.stream._can_merge_batches).
    unique: Set if the job drops duplicate events.
    delay: Set if the stream comes from worker.stream.delayed.
    keeps_raw: Whether to set PreparedBatch.raw.
    """
    preparer = _Preparer(examples, unique, delay)
    for raw, prepared in preparer.prepare_stream(stream, size_at):
        if keeps_raw:
            records = prepared.records
            if (raw.begin, raw.end) != (records.begin, records.end):  # `raw` holds several batches
                _, raw = raw.split_at(records.begin)
                raw, _ = raw.split_at(records.end)
            prepared = replace(prepared, raw=raw)
        yield prepared if examples.sampling is None else _downsample(prepared, examples.sampling)


def classify_records(
    records: MicroBatch, examples: ExampleSpec, rule: UpdateRule | None, arrivals: Arrivals | None
) -> U8 | None:
    """Return the kind of each record, or None if all are plain examples.

    A recommender's events and listings get the kind EXAMPLE here, and their own kinds when their labels are read.
    rule: The predicate that identifies catalog updates, if the job can have any.
    arrivals: With a label delay, which records are the copies that carry their labels.
    """
    columns = records.columns
    matches_rule = np.False_ if rule is None else rule.matches(columns)
    is_plain_stream = arrivals is None and not is_tallied(columns)
    if is_plain_stream and not matches_rule.any():
        return None

    kinds = tally_kinds(columns)
    if not examples.features.counts_actions:
        # This job ignores the counters, so a joined example must update the state, as a plain example does.
        kinds[is_kind(kinds, Kind.JOINED)] = Kind.EXAMPLE
    if examples.label.has_events:
        # A feed trains on outside events. As plain examples, the invalid ones are reported instead of skipped.
        kinds[is_kind(kinds, Kind.OUTSIDE)] = Kind.EXAMPLE

    is_example = has_effect(kinds, Effect.IS_EXAMPLE)
    may_be_update = is_example
    if arrivals is not None:
        # Each example occurs twice: first unlabeled, and then with its label. Only the first copy can be an update.
        is_labeled = arrivals.is_labeled[arrivals.rows_at_positions(records.places)]
        unlabeled = np.where(is_kind(kinds, Kind.OUTSIDE), Kind.UNLABELED_OUTSIDE, Kind.UNLABELED)
        kinds[is_example] = np.where(is_labeled, Kind.LATE_LABEL, unlabeled)[is_example]
        may_be_update = is_example & ~is_labeled

    rows = np.flatnonzero(may_be_update & matches_rule)
    if len(rows):
        # A match has no value in the label's column. It is still an example if its label is computed from another
        # column, or if positive_if accepts an empty value. So it is a catalog update only if it is no valid example.
        matched = records.select_rows(rows)
        bad_rows = examples.assemble(matched.columns, matched.event_ts_us).bad_rows
        kinds[rows[[bad.row for bad in bad_rows]]] = Kind.CATALOG_UPDATE
    are_all_plain = is_plain_stream and not kinds.any()  # Kind.EXAMPLE is 0
    return None if are_all_plain else kinds


class _Preparer:
    """Converts micro-batches to training batches, without negative sampling."""

    def __init__(
        self,
        examples: ExampleSpec,
        unique: UniqueEvents | None,
        delay: LabelDelay | None,
    ) -> None:
        self._examples = examples
        self._unique = unique
        self._delay = delay
        self._update_rule = examples.catalog_update_rule

    def prepare_stream(
        self, stream: Iterable[MicroBatch], size_at: Callable[[int], int] | None
    ) -> Iterator[tuple[MicroBatch, PreparedBatch]]:
        """Yield the training batches, each with the micro-batch that contains it."""
        for raw in stream:
            if self._delay is not None:
                arrivals = Arrivals.from_batch(raw, self._delay)
                yield raw, _keep_labeled(self._prepare(raw, arrivals), arrivals)
            elif size_at is None or raw.is_grown:
                yield raw, self._prepare(raw)
            else:
                yield from self._prepare_and_split(raw, size_at(raw.begin))

    def _prepare_and_split(
        self, raw: MicroBatch, batch_size: int
    ) -> Iterator[tuple[MicroBatch, PreparedBatch]]:
        """Yield the batches of a micro-batch in which the reader may have combined several."""
        if raw.end - raw.begin <= batch_size:
            yield raw, self._prepare(raw)
            return

        whole = self._prepare_together(raw)
        if whole is None:
            for _, part in raw.split_every(batch_size):
                yield part, self._prepare(part)
        else:
            for piece in whole.split_every(batch_size):
                yield raw, piece

    def _prepare_together(self, raw: MicroBatch) -> PreparedBatch | None:
        """Prepare several batches as one, or return None if the result would depend on where they are split.

        The split matters if the records include implausible event times, catalog updates, or a joiner's views and
        actions.
        """
        has_counters = self._examples.features.is_stateful and is_tallied(raw.columns)
        if has_counters or (raw.event_ts_us < 0).any():
            return None
        # Drop the ranks, which order simultaneous events. The reader combines batches only if the job has no state
        # except pair counts (see prepare_batches), and pair counts do not depend on the order of events.
        whole = self._prepare(replace(raw, ranks=None))
        # split_every() needs the state records to be exactly the training examples.
        return whole if whole.seen is None or whole.seen.batch is whole.batch else None

    def _prepare(self, raw: MicroBatch, arrivals: Arrivals | None = None) -> PreparedBatch:
        """Classify a micro-batch's records, and assemble its examples and the records that update state."""
        examples = self._examples
        features = self._examples.features
        records = raw if examples.explode is None else explode_records(raw, examples.explode)
        retimed = 0
        if (records.event_ts_us < 0).any():  # a negative time marks an implausible one
            records, retimed = correct_event_times(records)

        kinds = classify_records(records, examples, self._update_rule, arrivals)
        counters = None
        updates = None
        notes = []
        if kinds is not None:
            if examples.label.loss.heads and is_kind(kinds, Kind.FINAL_LABEL).any():
                notes.append(_ONLY_THE_CLICK)
            records, kinds, counters, updates = self._split_off_state_records(records, kinds)

        records, assembled = self._assemble_examples(records, kinds)
        batch = assembled.batch
        keys = None
        if self._unique is not None:
            # A late label is the second copy of its record, so it must not count as a duplicate.
            is_new = ~batch.is_kind(Kind.LATE_LABEL)
            keys = self._unique.keys(raw, records.places[is_new], batch.event_ts_us[is_new])

        # Collect the records that read or update state: the examples, the counters and the catalog updates.
        seen = None
        uses_state = features.is_stateful or features.selection or updates or arrivals is not None
        if uses_state:
            seen = self._count_examples(records, assembled, counters)
            if updates is not None:
                seen = updates.insert_into(seen)
            if raw.ranks is not None:
                # `raw.ranks` has a number for each partition, which orders simultaneous events that different workers
                # read. Each record gets the rank of its partition.
                record_ranks = raw.partitions_at(seen.places)
                seen = seen._replace(batch=replace(seen.batch, ranks=record_ranks))
            seen = seen if seen.batch.size else None

        notes = [*assembled.notes, *(updates.notes if updates else ()), *notes]
        return PreparedBatch(
            records, batch, retimed, keys=keys, seen=seen, updates=updates, notes=notes
        )

    def _split_off_state_records(
        self, records: MicroBatch, kinds: U8
    ) -> tuple[MicroBatch, U8, CountedExamples | None, CatalogUpdates | None]:
        """Separate the training examples from the records that only update state.

        Returns (examples, their kinds, counters, catalog updates). The counters are a joiner's views, actions and final
        labels, or None if the job does not count them. The catalog updates are None if there is no valid one.
        """
        examples = self._examples
        counters = None
        updates = None
        is_example = has_effect(kinds, Effect.IS_EXAMPLE)
        is_update = is_kind(kinds, Kind.CATALOG_UPDATE)

        records = records.with_outcome(Outcome.COUNT_ONLY, records.places[~is_example & ~is_update])
        if is_update.any():
            records = records.with_outcome(Outcome.CATALOG_UPDATE, records.places[is_update])
            listed = records.select_rows(np.flatnonzero(is_update))
            updates, checked = state_records.assemble_catalog_updates(
                listed, self._event_times(listed), examples
            )
            records = replace(records, invalid_records=checked.invalid_records)

        features = examples.features
        has_state = features.is_stateful or features.selection or updates
        is_counted = has_state and features.counts_actions
        # With a label delay, a record's two copies already count its view and its action, so ignore the joiner's.
        if is_counted and is_tallied(records.columns) and self._delay is None:
            rows = np.flatnonzero(~(is_example | is_update))
            counters, checked = state_records.assemble_count_only_records(
                records.select_rows(rows), kinds[rows], examples
            )
            records = replace(records, invalid_records=checked.invalid_records)
        return records.select_rows(np.flatnonzero(is_example)), kinds[is_example], counters, updates

    def _event_times(self, records: MicroBatch) -> I64:
        """Return the records' event times. A stream without timestamps derives them from the positions."""
        clock = self._examples.event_time
        if isinstance(clock, OffsetClock):
            return clock.event_times_us(records.places)
        return records.event_ts_us

    def _assemble_examples(
        self, records: MicroBatch, kinds: U8 | None
    ) -> tuple[MicroBatch, AssembledBatch]:
        """Return the usable records and their batch. The other records are rejected or skipped."""
        examples = self._examples
        features = self._examples.features
        event_ts_us = self._event_times(records)
        if self._delay is not None and kinds is not None:
            # A late label's event time is its arrival, but its features must describe the time at which it was shown.
            shown_us = delay_column(records.columns, SHOWN_AT)
            event_ts_us = np.where(is_kind(kinds, Kind.LATE_LABEL), shown_us, event_ts_us)
        assembled = examples.assemble(records.columns, event_ts_us, records.spans, kinds)

        good = records
        batch = assembled.batch
        numbers = assembled.numbers
        bad_rows = assembled.bad_rows
        if bad_rows:
            may_skip = np.zeros(len(records.places), np.bool_)
            if kinds is not None:
                may_skip = has_effect(kinds, Effect.SKIPPED_IF_INVALID)
            good = records.reject_bad_rows([bad for bad in bad_rows if not may_skip[bad.row]])
            if skipped := [bad.row for bad in bad_rows if may_skip[bad.row]]:
                good = good.skip_rows(np.isin(good.places, records.places[skipped]))
        if len(good.places) < batch.size:
            # A record with several examples is rejected as a whole if one of them is invalid.
            assembled_places = np.delete(records.places, [bad.row for bad in bad_rows])
            kept = np.isin(assembled_places, good.places)
            batch = select_rows(batch, np.flatnonzero(kept))
            numbers = None if numbers is None else numbers[kept]

        is_timed = not isinstance(examples.event_time, OffsetClock)
        names = None
        if examples.named:
            columns, _ = features.with_computed_columns(good.columns)
            names = extract_id_strings(examples.named, columns, features.missing)
        batch = replace(batch, hashes=row_hashes(batch, is_timed=is_timed), names=names)
        return good, AssembledBatch(batch, bad_rows=(), numbers=numbers, notes=assembled.notes)

    def _count_examples(
        self, records: MicroBatch, assembled: AssembledBatch, counters: CountedExamples | None
    ) -> CountedExamples:
        """Return the examples that update state, followed by a joiner's count-only records."""
        features = self._examples.features
        batch = assembled.batch
        if self._delay is not None:  # as in a joiner, a label is counted when it arrives
            batch = replace(batch, event_ts_us=records.event_ts_us)
        seen = CountedExamples(
            batch,
            records.slate_starts,
            records.places,
            numbers=assembled.numbers,
            has_drawn_negatives=features.drawn is not None,
        )

        if counters is not None:  # the counters stand in for the JOINED examples
            return seen.without_kind(Kind.JOINED).followed_by(counters)

        has_interleaved_slates = batch.size and not are_slates_contiguous(seen.groups)
        if has_interleaved_slates:
            # Each example must read the state as of its slate's start, so a copy of it (Kind.READ) is placed there.
            seen = seen.with_reads_at_slate_starts()
        if not has_interleaved_slates and self._delay is None:
            return seen

        # An example now occurs more than once, but its label must be counted only once. So hide the label in the READ
        # copies, and in the unlabeled copies of a label delay. A hidden label is 0, or NaN if pair counts read it as a
        # number. Their function `shares` is set only if the model's single label is numeric.
        counts_numeric_label = features.pair_counts and features.pair_counts.shares
        return seen.with_outcomes_hidden(np.nan if counts_numeric_label else 0.0)


def _downsample(prepared: PreparedBatch, sampling: NegativeSampling) -> PreparedBatch:
    """Downsample negative examples and keep all positives. Dropped records still count as consumed."""
    labels = prepared.batch.labels
    if labels is None or not prepared.batch.size:
        return replace(prepared, batch=replace(prepared.batch, sampling=sampling))

    rows = sampled_rows(prepared.records, labels, sampling.rate)
    kept = prepared.select_examples(rows, Outcome.SAMPLED_OUT)
    weights = kept.batch.weights
    if sampling.negative_weight != 1:
        counts = sampling.sampling_weights(labels[rows])
        weights = counts if weights is None else weights * counts
    return replace(kept, batch=replace(kept.batch, weights=weights, sampling=sampling))


def _keep_labeled(prepared: PreparedBatch, arrivals: Arrivals) -> PreparedBatch:
    """Reduce the training batch to the examples whose labels have arrived.

    A replay reads each record twice. The labeled copies of a partition "p" come from an extra *partition of labels*,
    "p#labels", for which pass_number() returns LABELS. Only the first copy of an invalid record is reported.

    A record that the reader rejected or skipped has no labeled copy. The partition of labels has an offset without a
    row in its place, so that both partitions end at the same offset. This *padding* does not count as a skipped record.
    """
    labeled = np.flatnonzero(prepared.batch.is_kind(Kind.LATE_LABEL))
    prepared = prepared.select_examples(labeled, Outcome.PREDICTED)
    records = prepared.records
    label_offsets = arrivals.label_count
    label_rows = int(arrivals.is_labeled.sum())
    padding = label_offsets - label_rows
    records = replace(
        records,
        invalid_records=[
            invalid
            for invalid in records.invalid_records
            if pass_number(invalid.record.partition) != LABELS
        ],
        skipped=max(0, records.skipped - padding),
    )
    return replace(prepared, records=records, arrivals=arrivals)


def correct_event_times(records: MicroBatch) -> tuple[MicroBatch, int]:
    """Replace untrusted event times, and return the records and the number of replacements.

    An untrusted time is negative, and usually encodes its own substitute (replace_bad_times). A row with NO_TIME has no
    substitute. It gets the time of the previous row, or of the next one at the start of the batch. If no row has a
    time, all are rejected.
    """
    times = replace_bad_times(records.event_ts_us)
    is_timed = times != NO_TIME
    if not is_timed.any():
        return records.reject(dict.fromkeys(range(len(is_timed)), TOO_FAR_AHEAD)), 0

    first_timed = int(is_timed.argmax())
    source_rows = np.maximum.accumulate(np.where(is_timed, np.arange(len(is_timed)), first_timed))
    retimed = int(np.count_nonzero(records.event_ts_us < 0))
    return replace(records, event_ts_us=times[source_rows]), retimed


def explode_records(records: MicroBatch, spec: ExplodeSpec) -> MicroBatch:
    """Expand each record to one row per example. Records without an example are rejected."""
    exploded = spec.explode(records.columns)
    reasons = {row: rejection.reason for row, rejection in exploded.rejections.items()}
    values = {
        row: format_scalar(records.columns.column(rejection.column)[row])
        for row, rejection in exploded.rejections.items()
    }

    # `exploded.records` has the original row of each new row. The columns of a label delay are repeated with it.
    columns = exploded.columns
    if SHOWN_AT in records.columns.schema.names:
        kept = (delay_column(records.columns, name)[exploded.records] for name in COLUMNS)
        columns = with_delay_columns(columns, *kept)
    return replace(
        records.reject(reasons, values),
        places=records.places[exploded.records],
        columns=columns,
        event_ts_us=records.event_ts_us[exploded.records],
        slates=records.slate_starts_at(exploded.records),
    )
