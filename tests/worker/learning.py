"""A small job for the tests of what learns: features, batches, shards, and a worker without a loop."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.base.clock import ManualClock
from trilith.model.assembly.assemble import ExampleSpec
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.features import Categorical, FeatureSpec, MultiValued, Numeric
from trilith.model.features.lookup import LookupBuilder
from trilith.model.labeling.labels import LabelSpec
from trilith.model.models.registry import build_model
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec
from trilith.worker.accounting.quarantine import Quarantine
from trilith.worker.assigned_stream import AssignedStream
from trilith.worker.batch_loop import BatchLoop
from trilith.worker.learner_factory import ModelParts
from trilith.worker.learning.example_learners import ExampleLearner
from trilith.worker.learning.learners import BatchLearner, Ready
from trilith.worker.metrics.progressive import MetricsSpec
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat import Assignment
from trilith.worker.settings import TrainingSettings
from trilith.worker.stream.event_keys import UniqueEvents
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import PreparedBatch, prepare_batches

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.features import FeatureLayout
    from trilith.model.features.statistics import Statistics
    from trilith.model.model import Model
    from trilith.ps.shard.handle import ShardHandle
    from trilith.ps.store.manifest import Skips
    from trilith.worker.accounting.ledger import BatchObserver, Ledger
    from trilith.worker.accounting.state import WorkerState
    from trilith.worker.batch_loop import Interruption, OpenStream
    from trilith.worker.learning.frozen_model import FrozenModel
    from trilith.worker.learning.learners import Learner
    from trilith.worker.learning.step import BatchResult

FEATURES = FeatureSpec(
    (
        Categorical("user", "user", 1),
        Categorical("item", "item", 2),
        MultiValued("tags", "tags", 3, pooling="mean"),
        Numeric("age", "age", missing=0.0),
    )
)
EXAMPLES = ExampleSpec(FEATURES, LabelSpec("click"), EventTimeSpec("ts", "us"))
TABLE = "embedding"
SECOND_US = 1_000_000


def records(
    begin: int, end: int, *, seed: int = 1, age: float | None = None, partition: str = "p"
) -> MicroBatch:
    """Records [begin, end) of a stream: what each says depends on its offset and the seed alone."""
    rows = [np.random.default_rng((seed, offset)) for offset in range(begin, end)]
    offsets = np.arange(begin, end)
    columns = pa.RecordBatch.from_pydict(
        {
            "user": pa.array([int(r.integers(0, 20)) for r in rows], pa.int64()),
            "item": pa.array([int(r.integers(0, 50)) for r in rows], pa.int64()),
            "tags": pa.array(
                [r.integers(0, 9, int(r.integers(0, 4))).tolist() for r in rows],
                pa.list_(pa.int64()),
            ),
            "age": pa.array(
                [float(r.normal()) if age is None else age for r in rows], pa.float64()
            ),
            "click": pa.array([int(r.integers(0, 2)) for r in rows], pa.int64()),
            "ts": pa.array(offsets * SECOND_US, pa.int64()),
        }
    )
    return MicroBatch(
        begin, end, (partition,), (begin,), None, offsets, columns, offsets * SECOND_US
    )


def reject_all(batch: MicroBatch) -> MicroBatch:
    """The same records, none of which can be learned from."""
    return batch.reject(dict.fromkeys(range(len(batch.places)), "torn"))


def prepared(*stream: MicroBatch) -> list[PreparedBatch]:
    return list(prepare_batches(stream, EXAMPLES))


def with_overflowing_inputs(batch: PreparedBatch) -> PreparedBatch:
    """The batch with inputs that are finite, and whose gradients are beyond what any may be."""
    return replace(batch, batch=replace(batch.batch, dense=np.full_like(batch.batch.dense, 1e20)))


def make_model(kind: str = "logistic") -> Model:
    options = {"dim": 4} if kind == "fm" else {}
    return build_model(kind, FEATURES.layout, options)


def make_shard(kind: str = "logistic", capacity_rows: int = 1_000) -> Shard:
    model = make_model(kind)
    initializer = Initializer() if kind == "logistic" else Initializer("normal", 0.1, 1)
    return Shard(
        ShardSpec(
            "m",
            (
                TableSpec(
                    TABLE, model.row_width, AdaGrad(0.1), initializer, capacity_rows=capacity_rows
                ),
            ),
            tuple(
                DenseSpec(name, s.shape, AdaGrad(0.1)) for name, s in model.dense_shapes().items()
            ),
        )
    )


def batch_learner(model: Model, shards: Sequence[Shard], generation: int = 0) -> BatchLearner:
    return BatchLearner(model, RoutingClient(shards), generation, StageTimer(ManualClock()))


def example_learner(
    shard: Shard, generation: int = 0, layout: FeatureLayout = FEATURES.layout
) -> ExampleLearner:
    return ExampleLearner(layout, RoutingClient([shard]), generation, StageTimer(ManualClock()))


def make_ready(batch: PreparedBatch, layout: FeatureLayout = FEATURES.layout) -> Ready:
    return Ready(batch, LookupBuilder(layout.tables).build(batch.batch))


def learn(
    learner: Learner, batch: PreparedBatch, layout: FeatureLayout = FEATURES.layout
) -> BatchResult:
    """Learn one batch to its end; what became of it."""
    learner.enqueue(make_ready(batch, layout))
    learner.train_next()
    learner.flush()
    [outcome] = learner.collect()
    assert outcome.prepared is batch
    return outcome.learned


class LonelyWorker:
    """What a worker does between two orders, by the test's own thread: it learns an assigned stream.

    Each call takes the shards up anew, as after a failure. state: what the assignment begins with.
    """

    def __init__(
        self,
        shards: Sequence[ShardHandle],
        *,
        by_example: bool = False,
        model: Model | None = None,
        layout: FeatureLayout = FEATURES.layout,
        metrics: MetricsSpec | None = None,
        quarantine: Quarantine | None = None,
        state: WorkerState | None = None,
        generation: int = 1,
        partitions: Sequence[str] = ("p",),
        skips: Skips | None = None,
        passes: int = 1,
        lateness_us: int | None = None,
        on_batch: BatchObserver | None = None,
        frozen: FrozenModel | None = None,
        learns_once: bool = False,
        staleness: int = 0,
        statistics: Statistics | None = None,
    ) -> None:
        self._shards = shards
        self._model = model or make_model()
        self._parts = ModelParts(layout, enrichers=() if statistics is None else (statistics,))
        self._settings = TrainingSettings(
            metrics=metrics or MetricsSpec(window_s=60.0, frozen_s=None),
            grain="example" if by_example else "batch",
            batch_size=8_192,  # so that only two batches are prefetched
            passes=passes,
            early_stopping=False,
            max_unusable=None,
            lateness_us=lateness_us,
            staleness=staleness,
            unique=UniqueEvents("id", None) if learns_once else None,
        )
        self.stream = AssignedStream(
            Assignment(generation, tuple(partitions), skips or {}, state, continues=True),
            self._settings,
            quarantine or Quarantine(),
            on_batch=on_batch,
            frozen=frozen,
        )

    @property
    def ledger(self) -> Ledger:
        return self.stream.ledger

    @property
    def state(self) -> WorkerState:
        return self.stream.state

    def learn(self, *batches: PreparedBatch) -> int:
        """Learn these batches; from how many examples."""
        before = self.ledger.examples
        assert self.read(lambda *_: iter([(0, iter(batches))]))
        return self.ledger.examples - before

    def read(
        self,
        open_stream: OpenStream,
        interruption: Callable[[], Interruption | None] = lambda: None,
    ) -> bool:
        """Learn from where the shards stand, to the end (True) or an interruption."""
        client = self.stream.claim_partitions(self._shards, [])
        stages = StageTimer(ManualClock())
        loop = BatchLoop(self._model, self._parts, open_stream, self._settings, stages)
        return loop.train(self.stream, client, interruption)
