"""Made-up streams of examples, and shards that learn from them."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from tests.ps.logistic_reference import FTRL
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.messages import ExamplePush
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32

INPUTS = 2


def shard_of(**changes: object) -> Shard:
    """An empty one. changes: to its table."""
    table = TableSpec("t", 1, FTRL, capacity_rows=5_000, remembered_fids=1_000)
    dense = (DenseSpec("linear", (1 + INPUTS,), FTRL),)
    return Shard(ShardSpec("m", (replace(table, **changes),), dense))  # type: ignore[arg-type]


@dataclass
class Stream:
    """Examples of 0 to `longest` fids out of `vocabulary`, repeats within an example included."""

    seed: int
    size: int = 400
    longest: int = 12
    vocabulary: int = 150
    slot: int = 1

    def __post_init__(self) -> None:
        rng = np.random.default_rng(self.seed)
        self.lengths = rng.integers(0, self.longest + 1, self.size)
        self.offsets = np.concatenate([[0], np.cumsum(self.lengths)]).astype(np.int64)
        identities = (self.vocabulary * rng.random(self.offsets[-1]) ** 2).astype(np.uint64)
        self.fids = identities | np.uint64(self.slot << 48)
        self.values: F32 = rng.choice(np.array([1.0, 0.5, 0.25, 1 / 3], np.float32), len(self.fids))
        self.inputs = rng.standard_normal((self.size, INPUTS), dtype=np.float32)
        self.labels = rng.integers(0, 2, self.size).astype(np.float32)

    def examples(
        self, begin: int, end: int, *, values: bool = True, event_ts_us: int = 0
    ) -> ExamplePush:
        first, last = self.offsets[begin], self.offsets[end]
        return ExamplePush(
            (Span("p", begin, end),),
            event_ts_us=event_ts_us,
            generation=0,
            table="t",
            dense="linear",
            fids=self.fids[first:last],
            offsets=self.offsets[begin : end + 1] - first,
            values=self.values[first:last] if values else None,
            inputs=self.inputs[begin:end],
            labels=self.labels[begin:end],
        )


def learn(shard: Shard, stream: Stream, batch: int, *, values: bool = True) -> F32:
    """Learn a whole stream in batches; the predictions."""
    parts = []
    for begin in range(0, stream.size, batch):
        end = min(begin + batch, stream.size)
        learned = shard.train_examples(stream.examples(begin, end, values=values))
        assert learned is not None
        parts.append(learned)
    return np.concatenate(parts)
