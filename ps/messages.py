"""The messages that a shard receives and returns: pushes, pulled rows, receipts and statistics.

Do not modify a message. Pushes, pulls and receipts are not frozen, because freezing triples their creation time.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.kernels.losses import LOGISTIC
from trilith.ps.optimizers.kalman import BASE_RATE

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, I64, U8, U32, U64, Bool
    from trilith.ps.status import TableStats
    from trilith.ps.stream import Positions, Spans

# In a pull or push, this suffix of a name means weights together with optimizer state (ps.per_example.working_copy).
WITH_STATE = "\twith state"
# In a pull, this suffix of a table's name requests float32[n, 1], with 1 for each ID that has a row and otherwise 0.
HAS_ROW = "\thas row"
# Among dense gradients, this key holds a short batch's share of a full one, float32[1]. It shortens Adam's steps.
BATCH_SHARE = "\tbatch share"
# This key holds the factors of the gradients (clipping) and of the step (warm-up), float32[2].
STEP_SCALES = "\tstep scales"

# Which dense variables a pull returns:
# - False: No variables.
# - True: Copies of all.
# - "small": Copies of all but the large layers.
# - "views": All, but a shard in this process returns the large layers as read-only views. The next push changes those, so
#   only a model's sole writer may request this.
# - "no_layers": Copies of all but the layers, for a worker that keeps those.
# - "layers": Copies of only the layers, each as its flat weights followed by its optimizer state.
# - "layer_lag": No variables, but PulledWeights.layer_lag.
DensePull = bool | Literal["small", "views", "no_layers", "layers", "layer_lag"]


class LayerUpdate(IntEnum):
    """How a push updates the layers (ps.shard.layer_lag). The numbers are part of the wire format."""

    # The push has their gradients, if the batch has any.
    GRADIENTS = 0
    # The worker trains them itself, so the shard's copy falls behind.
    WITHHELD = 1
    # The push is no batch. It has the weights and optimizer state of the layers after training on its spans.
    PUBLISHED = 2


@dataclass(slots=True)
class RowGradients:
    """Summed gradients for the unique feature IDs of one table in one batch. Do not modify the arrays.

    fids: uint64[n]. grads: float32[n, width], C-contiguous. counts: uint32[n], the terms of each sum.
    occurrences: uint32[n], how many of those terms come from new examples, or None if all do. Only these count for
        admission and renew a TTL.
    projections: float32[n] for delay compensation (ps.shard.delay), or None to apply the gradients unchanged.
    row_kinds: uint8[n], from the pull at which the gradients were computed (PulledWeights), or None if they depend on no
        earlier pull. The gradient of a ZERO_ROW must be 0 for each weight that does not start at 0.
    For a name that ends in WITH_STATE, `grads` are the offsets and `projections` the retentions: the shard sets each
    row to offset + retention * its current value.
    """

    fids: U64
    grads: F32
    counts: U32
    projections: F32 | None = None
    occurrences: U32 | None = None
    row_kinds: U8 | None = None


class StateUpdate(NamedTuple):
    """Rows to merge into a state table. fids: uint64[n], unique. rows: float32[n, width].

    For a table with an EntryRule, `rows` holds entries, and `fids` may repeat. For an embedding table, see
    for_ttl_renewal().
    """

    fids: U64
    rows: F32

    @classmethod
    def for_ttl_renewal(cls, fids: U64) -> StateUpdate:
        """Return the update of an embedding table that creates these rows or renews their TTL, and trains none."""
        return cls(fids, np.empty((len(fids), 0), np.float32))

    def check(self, table: str) -> None:
        """Raise ShapeError unless there is one row for each feature ID."""
        if self.rows.shape[:-1] != self.fids.shape or self.fids.ndim != 1:
            raise ShapeError(f"table {table!r}: a state update needs one row for each feature ID")


@dataclass(frozen=True, slots=True)
class Origin:
    """The version of the weights at which possibly stale gradients were computed.

    versions: The number of pushes that each shard had applied at the time of the pull.
    weight: The batch's size as a fraction of a full batch, at most 1.
    fields: The number of embeddings per example.
    """

    versions: tuple[int, ...]
    weight: float
    fields: int


class Turn(NamedTuple):
    """A push's place in a stream that workers share. A token is a hash of a rotation's batches up to some point.

    after: The token that the shard must have reached before it applies this push, or 0.
    token: The token that the shard reaches with this push.
    wait_ms: How long the shard waits for `after`.

    If the two tokens are equal, the push waits for its turn, but does not end it.
    """

    after: int
    token: int
    wait_ms: int


class Arrival(NamedTuple):
    """A worker's request to take turns with the other `members` that have the fencing token `generation`.

    attempt: Increases with each new request. counted: The offsets that the worker's metrics have reached.
    start: A hash of the shards' offsets, or None if the worker has finished and nobody should wait for it.
    """

    generation: int
    member: int
    members: int
    attempt: int
    start: int | None
    counted: Positions


class Rotation(NamedTuple):
    """An agreement that a worker trains on the batches whose number modulo `workers` is `rank`.

    is_over: Whether a worker has left, or has read other offsets. counted: The highest Arrival.counted.
    """

    number: int
    rank: int
    workers: int
    is_over: bool
    counted: Positions


@dataclass(slots=True)
class Push:
    """One batch's updates for one shard, which are applied atomically.

    Every shard gets the push, even if it owns none of the feature IDs, so that its stream offsets advance.

    spans: The batch's offsets in each partition.
    generation: The sending worker's fencing token for those partitions.
    event_ts_us: The batch's largest event time. origin: None if the gradients cannot be stale.
    rows: Gradients by embedding table. state: Updates by state table.
    turn: Set if workers take turns. Without spans, such a push only waits for its turn, or ends it.
    examples: The number of examples that the batch adds to the job's count.
    covered_us: The event time that the batch spans, without its longest pause (docs/design/tables.md#expiry).
    """

    spans: Spans
    event_ts_us: int
    generation: int = 0
    rows: Mapping[str, RowGradients] = field(default_factory=dict)
    dense: Mapping[str, F32] = field(default_factory=dict)
    origin: Origin | None = None
    state: Mapping[str, StateUpdate] = field(default_factory=dict)
    examples: int = 0
    turn: Turn | None = None
    covered_us: int = 0
    layers: LayerUpdate = LayerUpdate.GRADIENTS


@dataclass(slots=True)
class PulledWeights:
    """The weights that a worker read (pulled) from the shards. The caller owns the arrays, except for views.

    rows: float32[n, width] by table, in request order.
    versions: The number of gradient pushes that each responding shard had applied.
    layer_lag: If requested, the offsets of one shard's layers in the partitions in which they are behind its own.
    row_kinds: uint8[n] by embedding table, whether each row is stored or a stand-in (ps.kernels.pull).
    """

    rows: Mapping[str, F32]
    dense: Mapping[str, F32] = field(default_factory=dict)
    versions: tuple[int, ...] = ()
    layer_lag: Positions | None = None
    row_kinds: Mapping[str, U8] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ExamplePush:
    """A batch of raw examples that the shard trains on one at a time, in the table that `table` names.

    The batch has n examples with m feature IDs in all. Push describes the fields that are not listed here.

    The inputs:
        fids: uint64[m], ordered by example and then by field.
        offsets: int64[n + 1], the start of each example in `fids`.
        fields: The number of fields per example.
        field_offsets: int64[n * fields + 1], the start of each field in `fids`, or None if each field has one ID.
        values: float32[m], the multipliers of the weights, or None if all are 1.
        distinct: Whether no example repeats an ID. The shard does not check this.
        inputs: float32[n, k], the inputs to the variable that `dense` names, which is float32[1 + k], bias first.
        logits: Optional float32[n] logit terms from other layers.
        slates: Optional int64[n] slate IDs. All examples of a slate are predicted before any is trained on.
        is_new: Optional bool[n]. Only the examples that it marks count for admission and renew a TTL.

    The targets:
        labels: float32[n], in the form that `loss` (ps.kernels.losses) expects.
        importance: Optional float32[n] sample weights.
        known: The name of the dense variable with overall label statistics, which is skipped if it does not exist.

    The other updates of the batch:
        vectors: The row gradients of the layers behind `logits`, applied after the examples to the rows that exist by then.
        statistics: The gradients of other dense variables.
        observed: Computes more such gradients from the predictions. A shard also passes it the DenseStore, whose
            variables it may train in place.
        origin: The version of the weights at which `vectors` and `statistics` were computed.
    """

    spans: Spans
    event_ts_us: int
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
    observed: Callable[..., Mapping[str, F32]] | None = None
    origin: Origin | None = None
    slates: I64 | None = None
    examples: int = 0
    is_new: Bool | None = None
    covered_us: int = 0

    def to_push(self, rows: Mapping[str, RowGradients], dense: Mapping[str, F32]) -> Push:
        """Return a push of these updates for the same batch."""
        return Push(
            self.spans,
            self.event_ts_us,
            self.generation,
            rows,
            dense,
            self.origin,
            self.state,
            self.examples,
            covered_us=self.covered_us,
        )


@dataclass(slots=True)
class PushReceipt:
    """A shard's response to a gradient push. `applied` is False if it had already applied that batch.

    is_early: Whether the push had no effect, because its turn has not come.
    """

    applied: bool
    rows_created: int = 0
    rows_rejected: int = 0
    is_early: bool = False


@dataclass(frozen=True, slots=True)
class ShardStats:
    """A summary of a shard's progress and tables."""

    epoch: int
    generation: int
    event_ts_us: int
    pushes_applied: int
    pushes_repeated: int
    tables: Mapping[str, TableStats]
