"""A DeepFM job with checkpoints, its rows, and endless batches of IDs sampled by popularity."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from benchmarks.harness import notify
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.coordinator import Coordinator
from trilith.cluster.fleet.local.local_fleet import LocalFleet
from trilith.ingest.sources.datasets.synthetic import WideStreamSpec, WideSyntheticClicks
from trilith.job.plan import Plan
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.batch import Batch, FidColumn
from trilith.model.features import Categorical, FeatureSpec, Numeric
from trilith.model.features.lookup import LookupBuilder
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import Push, RowGradients
from trilith.ps.optimizers import AdaGrad, Adam
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.store.settings import CompactSection, StoreSection
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.serving.config import ServingConfig
from trilith.worker.learning.learners import Ready
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import PreparedBatch

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.base.arrays import U64
    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.model.model import Model

DIM = 16
FIELDS = 26
NUMBERS = 13
BATCH = 4_096
TABLE = "t"
LOAD_ROWS = 100_000
START_S = 60.0


def features() -> FeatureSpec:
    """26 fields of ids in one table, 13 numbers."""
    ids = tuple(
        Categorical(f"c{slot}", f"c{slot}", slot=slot, table=TABLE) for slot in range(1, FIELDS + 1)
    )
    return FeatureSpec((*ids, *(Numeric(f"n{i}", f"n{i}") for i in range(NUMBERS))))


def deepfm() -> Model:
    """The model under test."""
    return build_model("deepfm", features().layout, {"dim": DIM, "hidden": [256, 128]})


def shard_spec(shard: int = 0, *, dense: bool = True) -> ShardSpec:
    """Its shard."""
    model = deepfm()
    table = TableSpec(
        TABLE,
        model.row_width,
        AdaGrad(learning_rate=0.05),
        Initializer("normal", 0.01, model.leading_zeros),
    )
    variables = (
        DenseSpec(name, shape.shape, Adam(learning_rate=1e-3), shape.init_scale)
        for name, shape in model.dense_shapes().items()
    )
    return ShardSpec("bench", (table,), tuple(variables) if dense else (), shard=shard)


def plan_of(store: Path, shards: int, compact_blocks: int) -> Plan:
    """The job: a checkpoint each second. Nobody reads its source."""
    spec = features()
    return Plan(
        name="bench",
        examples=ExampleSpec(spec, LabelSpec("click"), OffsetClock()),
        source=WideSyntheticClicks(WideStreamSpec(records=BATCH)),
        make_model=deepfm,
        shards=tuple(shard_spec(number, dense=shards == 1) for number in range(shards)),
        train=TrainingSettings(
            batch_size=BATCH,
            grain="batch",
            passes=1,
            max_examples=None,
            metrics=MetricsSpec(window_s=None, frozen_s=None),
            max_jump_s=None,
            quarantine=None,
            max_unusable=None,
            prefetch_batches=2,
        ),
        serve=ServingConfig(replicas=0, sync_interval_s=1.0),
        store=StoreSection(
            str(store), checkpoint_every_s=1.0, compact_after=CompactSection(blocks=compact_blocks)
        ),
    )


@dataclass(frozen=True, slots=True)
class SavedJob:
    """A job in this process, without workers: whoever has it learns through the client."""

    client: RoutingClient
    checkpoints: Checkpoints
    store: CheckpointStore


@contextmanager
def running_job(plan: Plan) -> Iterator[SavedJob]:
    """The job's shards, led, restored from its store, and saved each second."""
    clock = SystemClock()
    fleet = LocalFleet(plan, clock, replicas=0)
    coordinator = Coordinator(plan, fleet, clock=clock, notify=notify)
    try:
        coordinator.start()
        coordinator.wait_for_leaders(START_S)
        leaders = [
            leader for leader in coordinator.job.leaders.routing_table.leaders if leader is not None
        ]
        client = RoutingClient([fleet.connect(leader, len(leaders)) for leader in leaders])
        store = coordinator.job.store.require_store("a benchmark")
        yield SavedJob(client, coordinator.checkpoints, store)
    finally:
        coordinator.stop()
        fleet.close()


def fids_of(slot: int, identities: U64) -> U64:
    """Fids of one field."""
    return identities | np.uint64(slot << 48)


class Stream:
    """Batches with popular and rare ids, made beforehand and then gone round."""

    def __init__(self, rows: int, batches: int) -> None:
        self._lookups = LookupBuilder(features().layout.tables)
        rng = np.random.default_rng(1)
        self._per_field = rows // FIELDS
        self._offset = 0
        self._batches = [self._made(rng) for _ in range(batches)]

    def _made(self, rng: np.random.Generator) -> tuple[dict[str, FidColumn], np.ndarray]:
        columns = {}
        for slot in range(1, FIELDS + 1):
            # Log-uniform: the k-th id comes up as often as 1 / k.
            drawn = np.exp(rng.random(BATCH) * np.log(self._per_field)).astype(np.uint64)
            columns[f"c{slot}"] = FidColumn(fids_of(slot, drawn))
        return columns, rng.random((BATCH, NUMBERS), dtype=np.float32)

    def endless_batches(self) -> Iterator[Ready]:
        """The batches, over and over, at rising positions."""
        labels = np.tile(np.array([0, 0, 0, 1], np.float32), BATCH // 4)
        no_columns = pa.RecordBatch.from_pylist([], schema=pa.schema([]))
        while True:
            columns, dense = self._batches[self._offset // BATCH % len(self._batches)]
            span = Span("bench", self._offset, self._offset + BATCH)
            self._offset += BATCH
            places, times = np.arange(span.begin, span.end), np.full(BATCH, 1_000_000, np.int64)
            batch = Batch(
                size=BATCH,
                columns=columns,
                dense=dense,
                event_ts_us=times,
                labels=labels,
                spans=(span,),
            )
            records = MicroBatch(
                span.begin, span.end, ("bench",), (span.begin,), None, places, no_columns, times
            )
            yield Ready(PreparedBatch(records, batch), self._lookups.build(batch))


def fill(client: RoutingClient, rows: int) -> None:
    """Give every id its row, with optimizer state in it."""
    width = deepfm().row_width
    per_field = rows // FIELDS
    identities = np.arange(FIELDS * per_field, dtype=np.uint64)
    fids = (identities // np.uint64(per_field) + np.uint64(1)) << np.uint64(48)
    fids |= identities % np.uint64(per_field)
    for at in range(0, fids.size, LOAD_ROWS):
        chosen = fids[at : at + LOAD_ROWS]
        gradients = RowGradients(
            chosen,
            np.full((chosen.size, width), 0.01, dtype=np.float32),
            np.ones(chosen.size, dtype=np.uint32),
        )
        span = Span("fill", at, at + chosen.size)
        client.push(Push((span,), event_ts_us=1_000_000, rows={TABLE: gradients}, dense={}))
