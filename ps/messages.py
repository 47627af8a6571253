"""The messages that a shard receives and returns: pushes, pulled rows, receipts and statistics."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import ShapeError
from trilith.ps.kernels.losses import LOGISTIC
from trilith.ps.optimizers.kalman import BASE_RATE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, I64, U32, U64
    from trilith.ps.stream import Spans


@dataclass(frozen=True, slots=True)
class RowGradients:
    """Summed gradients for the unique fids of one table in one batch. The arrays must not be modified.

    fids: uint64[n]. grads: float32[n, width], C-contiguous. counts: uint32[n], occurrences in the batch.
    projections: float32[n] for delay compensation (ps.delay), or None to apply the gradients unchanged.
    """

    fids: U64
    grads: F32
    counts: U32
    projections: F32 | None = None


class StateUpdate(NamedTuple):
    """Rows to merge into a state table. fids: uint64[n], unique. rows: float32[n, width]."""

    fids: U64
    rows: F32

    def check(self, table: str) -> None:
        """Raise ShapeError unless there is one row for each feature ID."""
        if self.rows.shape[:-1] != self.fids.shape or self.fids.ndim != 1:
            raise ShapeError(f"table {table!r}: a state update needs one row for each feature ID")


@dataclass(frozen=True, slots=True)
class Origin:
    """The version of the weights at which possibly stale gradients were computed.

    versions: See Pulled. weight: The batch's fraction of a full batch, at most 1. fields: Rows per example.
    """

    versions: tuple[int, ...]
    weight: float
    fields: int


@dataclass(frozen=True, slots=True)
class Push:
    """Everything one batch asks of one shard; applied whole or not at all.

    spans: where in the stream the batch came from, one a partition. generation: of the sender's
    ownership of those partitions. event_ts_us: the largest event time in the batch. ingest_us: wall time at which the
    batch's oldest example was read from the stream (what staleness is measured from), if known.
    A shard that owns none of the batch's fids still gets the push, so that its positions move.
    rows: gradients by embedding table. state: updates by state table. origin: None: the gradients are not delayed.
    """

    spans: Spans
    event_ts_us: int
    ingest_us: int | None = None
    generation: int = 0
    rows: Mapping[str, RowGradients] = field(default_factory=dict)
    dense: Mapping[str, F32] = field(default_factory=dict)
    origin: Origin | None = None
    state: Mapping[str, StateUpdate] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Pulled:
    """The result of a pull. The caller owns the arrays.

    rows: float32[n, width] by table, in request order. versions: The pushes applied by each shard called.
    """

    rows: Mapping[str, F32]
    dense: Mapping[str, F32] = field(default_factory=dict)
    versions: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ExamplePush:
    """Examples that are learned from one after another, in one table.

    fids: uint64[m], the examples' one after another, field by field; offsets: int64[n + 1], where each
    begins. fields: how many each has; field_offsets: int64[n * fields + 1], where each field begins, None
    where each has one fid. values: float32[m] by which the weights are multiplied, None where all are 1.
    distinct: no example has the same fid twice; what is known of the features, not looked for.
    inputs: float32[n, k] dense inputs of the variable `dense`, float32[1 + k], bias first.
    labels: float32[n], as loss (one of ps.kernels.losses) takes them. known: the dense variable of what is known of
    all labels, which is left out where there is none. importance: float32[n], how many examples each stands for; None: one.
    logits: float32[n], what something else adds to each logit, as the layers of a deep model; None: nothing.
    vectors: what that teaches the rows, applied after the examples to the rows that there are then.
    statistics: gradients of other dense variables, applied with the examples. observed: gives more of them, by what was
    predicted of each example before it was learned from, float32[n]; None: there are none.
    slates: int64[n], equal for examples that are all predicted before any of them is learned from; None: each is alone.
    spans to generation, and state: as in Push. origin: of `vectors` and `statistics`, as in Push.
    """

    spans: Spans
    event_ts_us: int
    ingest_us: int | None
    generation: int
    table: str
    dense: str
    fids: U64
    offsets: I64
    values: F32 | None
    inputs: F32
    labels: F32
    loss: int = LOGISTIC
    known: str = BASE_RATE
    distinct: bool = False
    state: Mapping[str, StateUpdate] = field(default_factory=dict)
    fields: int = 0
    field_offsets: I64 | None = None
    importance: F32 | None = None
    logits: F32 | None = None
    vectors: RowGradients | None = None
    statistics: Mapping[str, F32] = field(default_factory=dict)
    observed: Callable[[F32], Mapping[str, F32]] | None = None
    origin: Origin | None = None
    slates: I64 | None = None


@dataclass(frozen=True, slots=True)
class PushReceipt:
    """The outcome of a push. `applied` is False if the shard had already applied the same offsets."""

    applied: bool
    rows_created: int = 0
    rows_refused: int = 0


@dataclass(frozen=True, slots=True)
class TableStats:
    """One table's size, and its counters since the shard was created."""

    rows: int
    rows_admitted: int
    rows_expired: int
    rows_evicted: int
    occurrences_refused: int
    allocated_bytes: int


@dataclass(frozen=True, slots=True)
class ShardStats:
    """A summary of a shard's progress and tables."""

    epoch: int
    generation: int
    event_ts_us: int
    pushes_applied: int
    pushes_repeated: int
    tables: Mapping[str, TableStats]
