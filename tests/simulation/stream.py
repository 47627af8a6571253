"""The simulated job: a stream of numbered records, and a model whose weights count how often each was applied."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from tests.simulation.layers import LAYERS, CountingWithLayers
from tests.simulation.store import URL
from trilith.ingest.stream.events import EventChunk
from trilith.ingest.stream.source import Source
from trilith.job.opening.stream import open_stream
from trilith.job.plan import Plan
from trilith.job.schema.operator_sections import ClusterSection
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features import Categorical, FeatureSpec, describe_features
from trilith.model.fids import IDENTITY_BITS, make_fid
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models.registry import build_model
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.buckets import even_shard_map, fid_buckets, specs_by_shard
from trilith.ps.shard.spec import ShardSpec
from trilith.ps.stream import EVENT_TIME, Span
from trilith.ps.table import TableSpec
from trilith.ps.table.memory import row_bytes
from trilith.serving.config import ServingConfig
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.settings import TrainingSettings

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from tests.simulation.scheduler import Process, Scheduler
    from tests.simulation.settings import Setup
    from trilith.ps.shard.shard import Shard
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.settings import StoreSection
    from trilith.ps.stream import Positions
    from trilith.worker.batch_loop import Passes
    from trilith.worker.stream.preparation import PreparedBatch
    from trilith.worker.stream.reader import StreamRequest

TABLE = "embedding"
# Each record has an ID of its own, and one of a few groups, whose rows many batches update.
_RECORD, _GROUP, _GROUPS = 1, 2, 5
_FEATURES = FeatureSpec(
    (Categorical("record", "record", _RECORD), Categorical("group", "group", _GROUP))
)
_EXAMPLES = ExampleSpec(_FEATURES, LabelSpec("click"), EventTimeSpec("event_ts_us", "us"))
_METRICS = MetricsSpec(window_s=None, total_bins=2, frozen_s=None)
_POLL_S = 0.05
_COMPACTED = "compacted-"


class Stream(Source):
    """A Source whose record at offset n of any partition has the event time n + 1 seconds.

    lengths: the number of records in each partition.
    pace_s: the longest time that a worker needs to read a batch.
    limit: workers wait before the record at this offset; None: they do not.
    has_backlog: whether workers count as having caught up only at `limit`, and not after each batch.
    unlisted: the deleted files. They stay readable, like those of a table until it is vacuumed.
    ever_unlisted: these and the files that have returned. compacted: those whose rows another file has.
    """

    def __init__(self, scheduler: Scheduler, lengths: Mapping[str, int], pace_s: float) -> None:
        self._scheduler = scheduler
        self.lengths = dict(lengths)
        self.pace_s = pace_s
        self.limit: int | None = None
        self.has_backlog = False
        self.unlisted: set[str] = set()
        self.ever_unlisted: set[str] = set()
        self.compacted: set[str] = set()
        # The files that each compacted file has replaced, and the offsets that each process knows.
        self._replaced: dict[str, Sequence[str]] = {}
        self._learned: dict[Process, Mapping[str, int]] = {}

    def partitions(self) -> list[str]:
        return sorted({*self.lengths, *self._replaced} - self.unlisted)

    def unlist(self, names: Sequence[str]) -> None:
        self.unlisted.update(names)
        self.ever_unlisted.update(names)

    def compact(self, names: Sequence[str]) -> None:
        """Replace files by one that has all their rows."""
        number = len(self._replaced)
        self._replaced[f"{_COMPACTED}{number}.csv@{number:012d}"] = names
        self.compacted.update(names)
        self.unlist(names)

    def is_fully_read(self, positions: Positions, partitions: Iterable[str]) -> bool:
        """Return whether the positions are at the end of these partitions."""
        return all(positions.get(name) == self._length(name) for name in partitions)

    def resume(self, learned: Mapping[str, int], _: int | None) -> None:
        self._learned[self._scheduler.current.process] = dict(learned)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Yield a partition's records. A compacted file skips the rows of files that are known to be read."""
        end = self._length(partition)
        if begin >= end:
            return
        span, offsets = Span(partition, begin, end), np.arange(begin, end)
        if partition not in self._replaced:
            yield EventChunk(span, offsets, _columns(partition, end).slice(begin))
            return
        names = self._replaced[partition]
        learned = self._learned.get(self._scheduler.current.process, {})
        is_new = np.array(
            [row >= learned.get(name, 0) for name in names for row in range(self.lengths[name])]
        )[begin:]
        rows = pa.concat_batches([_columns(name, self.lengths[name]) for name in names])
        columns = rows.slice(begin).filter(is_new)
        yield EventChunk(span, offsets[is_new], columns, skipped=int((~is_new).sum()))

    def _length(self, partition: str) -> int:
        return sum(self.lengths[name] for name in self._replaced.get(partition, [partition]))

    def open(self, plan: Plan, request: StreamRequest) -> Passes:
        """Open the stream with the product's reader, slowed to this stream's pace."""
        for number, batches in open_stream(plan, request):
            yield number, self._paced(batches, request.is_over)

    def _paced(
        self, batches: Iterator[PreparedBatch], is_over: Callable[[], bool]
    ) -> Iterator[PreparedBatch]:
        scheduler = self._scheduler
        for prepared in (part for whole in batches for part in self._split_at_limit(whole)):
            scheduler.sleep(self.pace_s * scheduler.timing.random())
            end = max(span.end for span in prepared.batch.spans)
            # A call of is_over() also tells the worker that the stream is idle.
            while self.limit is not None and end > self.limit:
                if is_over():
                    return
                scheduler.sleep(_POLL_S)
            if not self.has_backlog and is_over():
                return
            yield prepared

    def _split_at_limit(self, whole: PreparedBatch) -> Iterator[PreparedBatch]:
        """Windows cut batches anywhere, so the one that straddles the limit is split there."""
        records = whole.records
        offsets = records.offsets_at(np.arange(records.end - records.begin))
        before = 0 if self.limit is None else int((offsets < self.limit).sum())
        if before in (0, len(offsets)):
            yield whole
            return
        row = 0
        for part in records.split_at(records.begin + before):
            rows = slice(row, row := row + len(part.places))
            yield replace(whole, records=part, batch=whole.batch.slice(rows, part.spans))


def plan_for(stream: Stream, setup: Setup, store: StoreSection) -> Plan:
    """Return the plan of the counting job."""
    assert store.url == URL
    has_layers = setup.layer_sync_interval_s is not None
    specs = partial(
        specs_for,
        memory_rows=setup.memory_rows,
        evicts=setup.evicts,
        is_capacity=setup.is_capacity,
        has_layers=has_layers,
    )
    return Plan(
        name="job",
        examples=_EXAMPLES,
        source=stream,
        make_model=lambda: (
            CountingWithLayers(_FEATURES.layout)
            if has_layers
            else build_model("counting", _FEATURES.layout, {})
        ),
        shards=specs(setup.shards),
        make_shards=specs,
        train=TrainingSettings(
            batch_size=setup.batch_size,
            metrics=_METRICS,
            max_jump_s=None,
            active_workers="all",
        ),
        serve=ServingConfig(
            replicas=2,
            sync_interval_s=setup.sync_interval_s,
            layer_sync_interval_s=setup.layer_sync_interval_s,
        ),
        store=store,
        cluster=ClusterSection(workers=setup.workers, max_workers=setup.max_workers),
    )


@cache
def specs_for(
    shards: int,
    memory_rows: int | None = None,
    *,
    evicts: bool = False,
    is_capacity: bool = False,
    has_layers: bool = False,
) -> tuple[ShardSpec, ...]:
    """Return shards whose weights are minus the sum of their gradients."""
    tables = (TableSpec(TABLE, 1, Sgd(learning_rate=1.0), capacity_rows=4_096),)
    limit = memory_rows and memory_rows * row_bytes(tables[0])
    if limit and evicts and is_capacity:
        # Each shard has the same capacity, so resharding to fewer shards loads more rows than it allows.
        tables = (replace(tables[0], capacity_rows=memory_rows, on_full="evict"),)
        limit = None
    return specs_by_shard(
        ShardSpec(
            "counting",
            tables,
            LAYERS if has_layers else (),
            memory_bytes=limit,
            evicts=evicts,
            features=describe_features(_FEATURES),
        ),
        shards,
    )


def expected_counts(
    positions: Mapping[str, int], skips: Skips, shard: int = 0, shards: int = 1
) -> dict[int, int]:
    """Return how often each fid of a shard occurs up to these positions, outside the skipped ranges."""
    counts: Counter[int] = Counter()
    by_time = offsets_of_times(skips)
    for partition, end in positions.items():
        ranges = [*skips.get(partition, ()), *by_time]
        for offset in range(0 if partition.startswith(_COMPACTED) else end):
            if not any(first <= offset < last for first, last in ranges):
                counts.update(_fids(partition, offset))
    return counts_for_shard(counts, shard, shards)


def offsets_of_times(skips: Skips) -> tuple[tuple[int, int], ...]:
    """Return the offsets, in any partition, of the records whose event times are skipped."""

    def first_offset_from(time_us: int) -> int:
        return -(-time_us // 1_000_000) - 1

    return tuple(
        (first_offset_from(begin_us), first_offset_from(end_us))
        for begin_us, end_us in skips.get(EVENT_TIME, ())
    )


def record_count(counts: Mapping[int, float]) -> int:
    """Return the number of records whose own IDs are among some counts."""
    return sum(fid >> IDENTITY_BITS == _RECORD for fid in counts)


def fids_of_group(group: int, lengths: Mapping[str, int]) -> list[int]:
    """Return the fid of a group, and then those of its records."""
    offsets = ((name, at) for name, end in lengths.items() for at in range(group, end, _GROUPS))
    return [make_fid(_GROUP, f"g{group}"), *(_fids(*offset)[0] for offset in offsets)]


def counts_for_shard(counts: Mapping[int, int], shard: int, shards: int) -> dict[int, int]:
    """Return the counts of the fids that a shard owns."""
    return {fid: count for fid, count in counts.items() if _owner(fid, shards) == shard}


def counts_in(shard: Shard) -> dict[int, int]:
    """Return the weights of a shard by fid."""
    rows = shard.table(TABLE).export()
    return dict(zip(rows.fids.tolist(), map(int, rows.weights[:, 0].tolist()), strict=True))


@cache
def _fids(partition: str, offset: int) -> tuple[int, int]:
    return make_fid(_RECORD, f"{partition}-{offset}"), make_fid(_GROUP, f"g{offset % _GROUPS}")


@cache
def _owner(key: int, shards: int) -> int:
    return int(even_shard_map(shards)[fid_buckets(np.array([key], dtype=np.uint64))[0]])


@cache
def _columns(partition: str, length: int) -> pa.RecordBatch:
    offsets = range(length)
    return pa.RecordBatch.from_pydict(
        {
            "record": [f"{partition}-{offset}" for offset in offsets],
            "group": [f"g{offset % _GROUPS}" for offset in offsets],
            "click": [offset % 2 for offset in offsets],
            "event_ts_us": [(offset + 1) * 1_000_000 for offset in offsets],
        }
    )
