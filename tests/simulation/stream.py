"""The simulated job: a stream of numbered records, and a model whose weights count how often each was applied."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from tests.simulation.store import URL
from trilith.ingest.stream.events import EventChunk
from trilith.job.opening.stream import open_stream
from trilith.job.plan import Plan
from trilith.job.schema.train_section import TrainSection
from trilith.model.assemble import ExampleSpec
from trilith.model.event_time import EventTimeSpec
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.fids import fid
from trilith.model.labels import LabelSpec
from trilith.model.models.registry import build_model
from trilith.ps.buckets import bucket_of, even_shard_map
from trilith.ps.optimizers import Sgd
from trilith.ps.shard_spec import ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.serving.config import ServingConfig
from trilith.worker.metrics.spec import MetricsSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from tests.simulation.scheduler import Scheduler
    from trilith.ps.shard import Shard
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.settings import StoreSection
    from trilith.ps.stream import Positions
    from trilith.worker.batch_loop import Passes
    from trilith.worker.stream.aligned import Windows
    from trilith.worker.stream.preparation import Prepared

TABLE = "embedding"
# Each record has an ID of its own, and one of a few groups, whose rows many batches update.
_RECORD, _GROUP, _GROUPS = 1, 2, 5
_FEATURES = FeatureSpec(
    (Categorical("record", "record", _RECORD), Categorical("group", "group", _GROUP))
)
_EXAMPLES = ExampleSpec(_FEATURES, LabelSpec("click"), EventTimeSpec("event_ts_us", "us"))
_METRICS = MetricsSpec(window_s=None, total_bins=2, frozen_s=None)
_POLL_S = 0.05


class Stream:
    """A Source whose record at offset n of any partition has the event time n + 1 seconds.

    lengths: the number of records in each partition.
    pace_s: the longest time that a worker needs to read a batch.
    limit: workers wait before the record at this offset; None: they do not.
    """

    def __init__(self, scheduler: Scheduler, lengths: Mapping[str, int], pace_s: float) -> None:
        self._scheduler = scheduler
        self.lengths = dict(lengths)
        self.pace_s = pace_s
        self.limit: int | None = None

    def partitions(self) -> list[str]:
        return sorted(self.lengths)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        end = self.lengths[partition]
        if begin < end:
            columns = _columns(partition, end).slice(begin)
            yield EventChunk(Span(partition, begin, end), np.arange(begin, end), columns)

    def open(
        self,
        plan: Plan,
        partitions: Sequence[str],
        states: Sequence[Positions],
        skips: Skips,
        only_uneven: bool,
        is_over: Callable[[], bool],
        windows: Windows | None,
        until: Positions | None,
    ) -> Passes:
        """Open the stream with the product's reader, slowed to this stream's pace."""
        clock = self._scheduler
        for number, batches in open_stream(
            plan, clock, partitions, states, skips, only_uneven, is_over, windows, until
        ):
            yield number, self._paced(batches, is_over)

    def _paced(
        self, batches: Iterator[Prepared], is_over: Callable[[], bool]
    ) -> Iterator[Prepared]:
        scheduler = self._scheduler
        for prepared in (part for whole in batches for part in self._split_at_limit(whole)):
            scheduler.sleep(self.pace_s * scheduler.timing.random())
            end = max(span.end for span in prepared.batch.spans)
            while self.limit is not None and end > self.limit and not is_over():
                scheduler.sleep(_POLL_S)
            if is_over():
                return
            yield prepared

    def _split_at_limit(self, whole: Prepared) -> Iterator[Prepared]:
        """Alignment cuts batches anywhere, so the one that straddles the limit is split there."""
        records = whole.records
        offsets = records.offsets_of(np.arange(records.end - records.begin))
        before = 0 if self.limit is None else int((offsets < self.limit).sum())
        if before in (0, len(offsets)):
            yield whole
            return
        row = 0
        for part in records.split_at(records.begin + before):
            rows = slice(row, row := row + len(part.places))
            yield replace(whole, records=part, batch=whole.batch.part(rows, part.spans))


def plan_for(
    stream: Stream, shards: int, batch_size: int, sync_interval_s: float, store: StoreSection
) -> Plan:
    """Return the plan of the counting job."""
    assert store.url == URL
    return Plan(
        name="job",
        examples=_EXAMPLES,
        source=stream,
        make_model=lambda: build_model("counting", _FEATURES.layout, {}),
        shards=specs_for(shards),
        make_shards=specs_for,
        train=TrainSection(
            batch_size=batch_size, metrics=_METRICS, max_jump_s=None, active_workers="all"
        ),
        serve=ServingConfig(replicas=2, sync_interval_s=sync_interval_s),
        store=store,
    )


@cache
def specs_for(shards: int) -> tuple[ShardSpec, ...]:
    """Return shards whose weights are minus the sum of their gradients."""
    tables = (TableSpec(TABLE, 1, Sgd(learning_rate=1.0), capacity_rows=4_096),)
    return tuple(ShardSpec("counting", tables, shard=number) for number in range(shards))


def expected_counts(
    positions: Mapping[str, int], skips: Skips, shard: int = 0, shards: int = 1
) -> dict[int, int]:
    """Return how often each fid of a shard occurs up to these positions, outside the skipped ranges."""
    counts: Counter[int] = Counter()
    for partition, end in positions.items():
        ranges = skips.get(partition, ())
        for offset in range(end):
            if not any(first <= offset < last for first, last in ranges):
                counts.update(_fids(partition, offset))
    return {one: count for one, count in counts.items() if _owner(one, shards) == shard}


def counts_in(shard: Shard) -> dict[int, int]:
    """Return the weights of a shard by fid."""
    rows = shard.table(TABLE).export()
    return dict(zip(rows.fids.tolist(), map(int, rows.weights[:, 0].tolist()), strict=True))


@cache
def _fids(partition: str, offset: int) -> tuple[int, int]:
    return fid(_RECORD, f"{partition}-{offset}"), fid(_GROUP, f"g{offset % _GROUPS}")


@cache
def _owner(one: int, shards: int) -> int:
    return int(even_shard_map(shards)[bucket_of(np.array([one], dtype=np.uint64))[0]])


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
