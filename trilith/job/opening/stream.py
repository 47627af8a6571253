"""Read a job's stream for a training worker, resuming from the offsets that the shards have applied.

Terms:
    pass: One reading of the data, numbered from 0. A partition has a different name in each pass, so the shards keep
        separate offsets for each. The special pass LABELS tracks the records whose delayed labels have arrived.
    place: The progress of a pass in records, which is the sum of the offsets of its partitions.
    stage: "history" or "live" if the job's source combines both, or else None.
    states: The stream offsets of each shard. They can differ, so reading resumes at their minimum.
    size_at: A function that returns the size of the batch which begins at a place.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.ordering.passes import (
    LABELS,
    SourcePass,
    partition_name_in_pass,
    pass_number,
    positions_in_all_passes,
    strip_pass_suffix,
)
from trilith.ingest.sources.staged import source_for_partitions
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.ingest.stream.joiner_marks import COUNTER, FINAL_LABEL, is_tallied
from trilith.ingest.stream.skimming import Skim
from trilith.job.model_spec import source_columns
from trilith.job.recipe.delay import delayed_examples_folder
from trilith.job.recipe.training_mode import batch_size_schedule
from trilith.model.assembly.assemble import concat_batches
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.pipeline import Pipeline
from trilith.ps.store.removals.matching import ranges_in_partitions
from trilith.ps.store.removals.ranges import union_ranges
from trilith.ps.stream import min_positions
from trilith.worker.stream.batching import OffsetSizes, batches_per_read
from trilith.worker.stream.counts import Counting
from trilith.worker.stream.delayed import DelayedReader
from trilith.worker.stream.earlier_passes import EarlierPasses
from trilith.worker.stream.pacing import ALONE
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.reader import StreamReader, StreamRequest, complete_batches
from trilith.worker.stream.replay import with_replays
from trilith.worker.stream.transformations import drop_unwanted, transform_pass

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    import pyarrow as pa

    from trilith.base.arrays import U64
    from trilith.ingest.stream.source import ReadFailures, Source
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch
    from trilith.ps.stream import Positions, Span, Stage
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.pacing import Pacing
    from trilith.worker.stream.preparation import PreparedBatch

_US = 1_000_000
# A Kafka message reserves more offsets than it has rows (docs/design/sources.md#merging). When batches are cut, each
# unused offset counts as the fraction _PADDING of a record, so that a batch cannot cover any number of offsets.
# The fraction is a power of two, whose sums are exact, so the cuts do not depend on the source's chunk sizes.
_PADDING = 1 / 256
# _PADDING_IF_DIVIDED replaces it with `active_workers: all`, which needs small batches while the model is young. The
# shards count unused offsets toward a model's age too, so a larger fraction is needed to keep those batches small.
_PADDING_IF_DIVIDED = 1 / 4


class _SizedPass(NamedTuple):
    number: int
    batches: Iterator[MicroBatch]
    size_at: Callable[[int], int]


def open_stream(
    plan: Plan, request: StreamRequest, *, unread: ReadFailures | None = None
) -> Iterator[tuple[int, Iterator[PreparedBatch]]]:
    """Yield each remaining pass over the data as (pass number, training batches). `unread` collects read errors."""
    if unread is not None:
        unread.clear()

    # The ranges may come from another job, which has other names for the same partitions.
    matched = ranges_in_partitions(
        request.skips, request.partitions, plan.source.offsets_per_record
    )
    request = replace(request, skips=union_ranges(request.skips, matched))

    _, stage = source_for_partitions(plan.source, request.partitions)
    has_counts = _may_have_count_weights(plan)
    replay = None
    if plan.train.replay:
        reread = partial(_reread_examples, plan, request)
        replay = partial(with_replays, spec=plan.train.replay, read=reread)

    for number, stream, pass_sizes in _iter_sized_passes(plan, request, unread):
        size_at = _split_sizes(plan, pass_sizes) if _can_merge_batches(plan, stage) else None
        repeat = _make_repeat_counting(plan, request).apply_to if has_counts else None
        prepare = partial(
            prepare_batches,
            examples=plan.examples,
            size_at=size_at,
            unique=plan.train.unique,
            delay=plan.train.delay if number == 0 else None,
            keeps_raw=plan.train.metrics.loop is not None and stage != "history",
        )
        batches = transform_pass(stream, number, request, plan.examples, prepare, repeat, replay)
        yield number, batches


def _iter_sized_passes(
    plan: Plan, request: StreamRequest, unread: ReadFailures | None
) -> Iterator[_SizedPass]:
    """Yield each pass with its batch sizes, which may depend on how far the earlier passes were read."""
    partitions = request.partitions
    states = request.states
    pacing = request.pacing

    source, stage = source_for_partitions(plan.source, partitions)
    source.match_partitions(partitions)
    existing = source.partitions()
    # Keep a deleted partition in the list, because some shards may not have applied all its records. The reader
    # then counts the missing records as lost.
    gone = [name for name in partitions if name not in existing]
    partitions = [*(name for name in existing if name in partitions), *gone]

    positions = min_positions(states)
    plan.source.resume(positions_in_all_passes(positions, plan.train.passes), None)
    if request.files is not None:
        request.files.attach(plan.source)
    if plan.train.delay is None:
        _check_no_pending_labels(plan, partitions, positions)

    # Early stopping pauses the first pass before its last records, and runs the later passes first
    # (docs/design/sources.md#passes). If the second pass is ahead of the first, the run stopped during that pause. The
    # rest of the first pass then gets the highest pass number, so that it waits for the other workers' later passes.
    # Only the pacing sees that number. The partitions keep the names and offsets of pass 0.
    is_held_out = any(
        positions.get(partition_name_in_pass(name, 1), 0) > positions.get(name, 0)
        for name in partitions
    )

    passes = 1 if stage == "live" else plan.train.passes
    growth = plan.train.growth
    spans_passes = growth is not None and growth.spans_passes
    earlier = EarlierPasses(positions) if spans_passes else None
    for number in range(passes):
        earlier_records = 0 if earlier is None else earlier.records_before(number)
        size_at = _batch_sizes(plan, request, number, earlier_records)
        skim = _make_skim(plan) if pacing.skips_batches and plan.train.delay is None else None
        reader = _make_stream_reader(
            plan,
            source,
            number,
            size_at,
            request.is_over,
            unread=unread,
            density=plan.train.density,
            pacing=pacing,
            stage=stage,
            until=request.until,
            skim=skim,
            pass_number=plan.train.passes if is_held_out and number == 0 else number,
        )

        place = _records_in_pass(positions, number)
        stream = reader.read(
            [partition_name_in_pass(name, number) for name in partitions],
            states,
            place=place,
            stop=_record_limit(plan, len(existing), partitions, place),
            only_uneven=request.only_uneven,
        )

        # Track the batches before select(), so that workers that take turns count the same records.
        if earlier is not None:
            stream = earlier.track(stream)
        stream = pacing.select(stream)
        if skim is None:
            yield _SizedPass(number, stream, size_at)
        else:
            stream = complete_batches(stream, skim)
            with closing(skim.decoding):
                yield _SizedPass(number, stream, size_at)


def _make_skim(plan: Plan) -> Skim:
    """Return the columns to parse in every batch, including the batches that other workers train on.

    These columns decide where batches end, so all workers need them to cut the stream in the same places.
    """
    clock = plan.examples.event_time
    explode = plan.examples.explode
    times = [] if isinstance(clock, OffsetClock) else [clock.column]
    items = [] if explode is None else explode.columns[:1]
    return Skim({*times, *items, *plan.examples.features.slate_columns, COUNTER, FINAL_LABEL})


def _records_in_pass(positions: Positions, number: int) -> int:
    return sum(offset for name, offset in positions.items() if pass_number(name) == number)


def _split_sizes(plan: Plan, size_at: Callable[[int], int]) -> Callable[[int], int]:
    """Return the sizes into which batches are split after several were prepared as one."""
    if plan.train.density is not None:
        return lambda _: plan.train.batch_size  # grown batches are read one by one
    return size_at


def _batch_sizes(
    plan: Plan, request: StreamRequest, number: int, earlier_records: int = 0
) -> Callable[[int], int]:
    """Return a function that gives the batch size after a number of records in pass `number`.

    earlier_records: The records of earlier passes that count toward the growth of batches.
    """
    schedule = batch_size_schedule(plan.train, len(request.states))

    def size_at(place: int) -> int:
        return schedule(earlier_records + place)

    first = _records_in_pass(min_positions(request.states), number)
    paced = request.pacing.batch_sizes(size_at, first)
    if paced is not None:
        return paced
    if not _may_have_count_weights(plan):
        return size_at

    # If weights are repeat counts, each batch is split into smaller ones, so the previous run may have stopped in the
    # middle of a batch. Shorten this run's first batch, so that it ends where the interrupted batch would have ended.
    # The first batch of a later pass is shortened too, so that every batch ends at a multiple of its size.
    def aligned_size_at(place: int) -> int:
        size = size_at(place)
        return size - (earlier_records + place) % size if place == first else size

    return aligned_size_at


def _make_stream_reader(
    plan: Plan,
    source: Source,
    number: int,
    size_at: Callable[[int], int],
    is_over: Callable[[], bool],
    unread: ReadFailures | None = None,
    pacing: Pacing = ALONE,
    *,
    stage: Stage | None = None,
    keeps_slates: bool = True,
    **options: Any,
) -> StreamReader:
    """Return the reader that cuts pass `number` into batches. `options` are passed on to StreamReader."""
    train = plan.train
    explode = plan.examples.explode
    features = plan.examples.features
    batch_size = size_at(0)

    sizes = None if explode is None else OffsetSizes(explode.sizes)
    if _has_padded_offsets(plan, stage):
        is_divided = pacing.cuts_batches and train.active_workers == "all"
        padding = _PADDING_IF_DIVIDED if is_divided else _PADDING
        sizes = (sizes or OffsetSizes())._replace(of_skipped=padding)

    make: Callable[..., StreamReader] = StreamReader
    # Only the first pass delays labels. Later passes do not count in the metrics, and all labels have arrived by then.
    if train.delay is not None and number == 0:
        folder = None if plan.store is None else delayed_examples_folder(plan)
        make = partial(DelayedReader, delay=train.delay, folder=folder)

    batches_at_once = 1
    if not (pacing.skips_batches or pacing.is_strict) and _can_merge_batches(plan, stage):
        batches_at_once = batches_per_read(batch_size, features.layout.values_per_example)

    return make(
        SourcePass(source, number) if number else source,
        plan.examples.event_time,
        columns=source_columns(plan.examples, train),
        batch_size=batch_size,
        max_jump_us=None if train.max_jump_s is None else round(train.max_jump_s * _US),
        sizes=sizes,
        at_once=batches_at_once,
        is_over=is_over,
        on_broken=None if unread is None else unread.record,
        slate_keys=partial(_slate_keys, plan) if keeps_slates and features.slate_columns else None,
        inferred_slates=plan.recipe.inferred_slates.value,
        size_at=size_at,
        pacing=pacing,
        **options,
    )


def _check_no_pending_labels(plan: Plan, partitions: Sequence[str], positions: Positions) -> None:
    """Raise SourceError if an earlier run with a label delay stopped while examples still waited for their labels."""
    for name in partitions:
        read = positions.get(name, 0)
        labeled = positions.get(partition_name_in_pass(name, LABELS), read)
        if labeled >= read:
            continue
        if labeled not in delayed_examples_folder(plan).safe_resume_offsets(name):
            raise SourceError(
                name,
                labeled,
                f"{read - labeled:,} labels are still waiting; finish the replay with `trilith "
                "train` and the job's label delay, or use a new store",
            )


def _slate_keys(plan: Plan, columns: pa.RecordBatch) -> U64:
    """Return a key for each record, such that records of the same slate have equal keys."""
    keys = plan.examples.features.slate_keys(columns)
    if plan.open_join is None and not is_tallied(columns):
        return keys
    # Only consecutive records form a slate, because a joiner writes a slate's examples together. Other records of the
    # same request are later events. The cumulative sum gives each run of equal keys its own number.
    return np.cumsum(keys != np.roll(keys, 1), dtype=np.uint64)


def _has_padded_offsets(plan: Plan, stage: Stage | None) -> bool:
    return (stage or "live") in plan.train.padded


def _can_merge_batches(plan: Plan, stage: Stage | None) -> bool:
    """Return whether several batches may be prepared as one, and split afterwards at any offset."""
    features = plan.examples.features
    return not (
        # A merged batch drops the ranks that order simultaneous events, so it allows no state except pair counts.
        any(enricher is not features.pair_counts for enricher in features.enrichers)
        or features.selection
        or features.slate_columns  # a split at any offset could divide a slate
        or plan.train.delay  # prepare_batches() never splits a batch with delayed labels
        or _has_padded_offsets(plan, stage)  # a number of offsets is then not a number of records
    )


def _may_have_count_weights(plan: Plan) -> bool:
    """Return whether an example's weight may be the number of times that it occurred."""
    weight = plan.examples.weight
    return weight is not None and weight.counts is not False and plan.task.events is None


def _make_repeat_counting(plan: Plan, request: StreamRequest) -> Counting:
    """Return the object that repeats each example as often as its weight says.

    To schedule the repeats, the object may read records a second time. It does so only if the source cannot grow.
    """
    examples = plan.examples
    model = Pipeline.from_model(plan.make_model())
    assert examples.weight is not None  # noqa: S101  # the caller checks it
    source, stage = source_for_partitions(plan.source, request.partitions)
    # A stepwise model takes one optimizer step per batch, instead of one per example.
    is_stepwise = (plan.task.presets.grain or plan.train.grain) != "example"

    can_reread = not source.may_grow
    needs_rereading = is_stepwise or model.is_layered
    is_possible = _allows_repeats(plan, model, stage) and (can_reread or not needs_rereading)

    def read_span(span: Span) -> list[PreparedBatch]:
        batches: list[PreparedBatch] = []
        with suppress(SourceError):  # the main reader will raise the same error
            batches.extend(reread_span(plan, request, span))
        return batches

    is_timed = not isinstance(examples.event_time, OffsetClock)
    reader = read_span if can_reread and is_possible else None
    return Counting(
        examples.weight,
        reader,
        is_timed,
        is_stepwise,
        is_possible,
        plan.train.batch_size,
        takes_turns=request.pacing.skips_batches,
    )


def _allows_repeats(plan: Plan, model: Pipeline, stage: Stage | None) -> bool:
    """Return whether each record is one independent example, so that it can be repeated."""
    examples = plan.examples
    if not _can_merge_batches(plan, stage) or examples.features.is_stateful:
        return False

    has_fake_negatives = model.loss.name.startswith("fake")
    steps_that_add_or_drop_examples = (
        examples.explode,
        examples.sampling,
        examples.catalog_update_rule,
        plan.train.replay,
        plan.train.unique,
    )
    return not (has_fake_negatives or any(steps_that_add_or_drop_examples))


def reread_span(plan: Plan, request: StreamRequest, span: Span) -> Iterator[PreparedBatch]:
    """Read a range of offsets in one partition again, and yield its batches. Raises SourceError."""
    stream = read_span_records(plan, span)
    stream = drop_unwanted(stream, pass_number(span.partition), request, plan.examples)
    yield from prepare_batches(stream, plan.examples)


def read_span_records(plan: Plan, span: Span) -> Iterator[MicroBatch]:
    """Yield the raw records in a range of offsets in one partition. Raises SourceError."""
    number = pass_number(span.partition)
    source, _ = source_for_partitions(plan.source, [strip_pass_suffix(span.partition)])
    reader = _make_stream_reader(
        plan,
        source,
        number,
        size_at=lambda _: DEFAULT_CHUNK_ROWS,
        is_over=lambda: True,  # so that the reader does not wait for deleted records
        keeps_slates=False,
    )

    start = {span.partition: span.begin}
    return reader.read([span.partition], [start], place=span.begin, stop=span.end)


def _reread_examples(plan: Plan, request: StreamRequest, span: Span) -> Batch:
    """Read the examples in a range of stream offsets again, for replay. Raises SourceError."""
    batches = [prepared.batch for prepared in reread_span(plan, request, span)]
    if not batches:
        raise SourceError(span.partition, span.begin, "the source no longer holds these records")
    return concat_batches(batches)


def _record_limit(
    plan: Plan, partition_count: int, partitions: Sequence[str], place: int
) -> int | None:
    """Return the record count at which this worker stops because of train.max_examples, or None for no limit.

    The worker reads `partitions` out of `partition_count` in all, and gets the same share of the remaining records.
    """
    most = plan.train.max_examples
    if most is None:
        return None

    remaining = max(0, most - place)
    if len(partitions) < partition_count:
        remaining = remaining * len(partitions) // partition_count
    return place + remaining
