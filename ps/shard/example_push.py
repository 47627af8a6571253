"""Train one table and its dense variables on the shard, one example at a time.

All input is validated before any state changes.

DenseStore.kernel_args() returns a variable's spec, its words (the weights, then the optimizer state) and its
hyperparameters. Loss codes from WEIGHTED_LOGISTIC upward need the Kalman optimizer. An ExamplePush's `observed` is a
callback that turns the predictions into updates of dense variables, and `known` names the variable with the base rate.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from trilith.base.errors import ShapeError, SpecError
from trilith.ps.gradients import check_gradient
from trilith.ps.kernels.losses import WEIGHTED_LOGISTIC
from trilith.ps.optimizers import GAINS, Kalman
from trilith.ps.table.checks import check_examples
from trilith.ps.table.examples import NO_KALMAN_STATE, KalmanState
from trilith.ps.table.stepper import ExampleStepper

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.ps.dense.store import DenseStore
    from trilith.ps.messages import ExamplePush, RowGradients
    from trilith.ps.shard.gaps import GapWatch
    from trilith.ps.shard.progress import Progress
    from trilith.ps.stream import Span
    from trilith.ps.table import Table, TableSpec
    from trilith.ps.table.budget import MemoryBudget
    from trilith.ps.table.examples import DenseKernelArgs

# The rows to scan for expiry for each single example.
_SCANNED_ROWS = 64


class TrainedRows(Protocol):
    """The rows that examples train: a Table or a working copy."""

    spec: TableSpec

    def train_examples(
        self,
        examples: ExamplePush,
        variable: DenseKernelArgs,
        kalman_state: KalmanState,
        *,
        now_s: int,
        salt: int,
    ) -> F32: ...

    def update(self, gradients: RowGradients, *, now_s: int) -> None: ...


@dataclass(frozen=True, slots=True)
class OutputStages:
    """An ExamplePush's `observed` that uses only these variables of the store, so it need not block other pushes."""

    observed: Callable[..., Mapping[str, F32]]
    variables: Sequence[str]

    def __call__(self, *arguments: Any, **named: Any) -> Mapping[str, F32]:
        return self.observed(*arguments, **named)


def check_optimizer(table: Table, examples: ExamplePush) -> None:
    """Raise SpecError if the table's optimizer cannot train on these examples one at a time."""
    spec = table.spec
    if isinstance(spec.optimizer, Kalman):
        return
    if examples.loss >= WEIGHTED_LOGISTIC:
        raise SpecError(
            f"table {examples.table!r} uses the optimizer {spec.optimizer.name}, but per-example "
            "training on numeric labels needs kalman"
        )
    if spec.width != 1 or spec.initializer.kind != "zeros":
        raise SpecError(
            f"table {examples.table!r} has {spec.width} weights per row and the initializer "
            f"{spec.initializer.kind}; per-example training needs one zero-initialized weight, or the "
            "optimizer kalman"
        )
    if examples.vectors is not None:
        raise SpecError(
            f"table {examples.table!r} uses the optimizer {spec.optimizer.name}, but per-example "
            "training combined with other layers needs kalman"
        )


def check_inputs(spec: TableSpec, dense: DenseStore, examples: ExamplePush) -> None:
    """Raise ShapeError or NonFiniteGradientError unless the examples can train this table and these variables."""
    check_examples(spec, examples)
    # `vectors` holds the rows' gradients from the model's other layers. They are applied after the examples.
    vector_grads = None if examples.vectors is None else examples.vectors.grads
    for name, array in (
        ("dense inputs", examples.inputs),
        ("labels", examples.labels),
        ("values", examples.values),
        ("importance", examples.importance),
        ("logits", examples.logits),
        (f"table {examples.table!r}", vector_grads),
    ):
        if array is not None:
            check_gradient(name, array)

    dense.check(examples.statistics)
    dense_spec, _, _ = dense.kernel_args(examples.dense)
    input_count = dense_spec.size - 1  # the first weight is the bias
    if examples.inputs.shape != (examples.labels.size, input_count):
        raise ShapeError(
            f"the dense inputs have shape {list(examples.inputs.shape)}, but dense variable "
            f"{examples.dense!r} expects {examples.labels.size} x {input_count}"
        )


def train_on_examples(
    table: TrainedRows,
    dense: DenseStore,
    examples: ExamplePush,
    *,
    now_s: int,
    salt: int,
    version: int,
) -> F32:
    """Train on the examples, and return the probabilities predicted before each update, float32[n].

    Call check_optimizer(), check_inputs() and Table.check_capacity() first.

    now_s: The shard's event time. salt: The seed of this batch's random draws.
    version: The number of pushes that the shard has applied, which shows how stale the examples' `origin` is.
    """
    variable = dense.kernel_args(examples.dense)
    is_kalman = isinstance(table.spec.optimizer, Kalman)
    kalman_state = _read_kalman_state(dense, examples) if is_kalman else NO_KALMAN_STATE
    probabilities = table.train_examples(examples, variable, kalman_state, now_s=now_s, salt=salt)

    if examples.vectors is not None:
        table.update(examples.vectors, now_s=now_s)
    dense.apply(examples.statistics, examples.origin, version)
    if examples.observed is not None:
        dense.apply(examples.observed(probabilities, dense))
    return probabilities


class ShardSteps:
    """A run of single examples on a shard, which records their stream offsets only at the end.

    Each step changes the shard exactly as a push of that one example would. `example` is a batch of one, whose arrays
    the caller refills before each step (see ExampleStepper).
    """

    def __init__(
        self,
        table: Table,
        dense: DenseStore,
        progress: Progress,
        budget: MemoryBudget,
        gaps: GapWatch,
        example: ExamplePush,
    ) -> None:
        self._table = table
        self._dense = dense
        self._progress = progress
        self._budget = budget
        self._gaps = gaps
        self._stepper = ExampleStepper(
            table, example, dense.kernel_args(example.dense), _read_kalman_state(dense, example)
        )
        self.predict = self._stepper.predict
        self.apply = dense.apply

    @property
    def now_s(self) -> int:
        """The shard's event time."""
        return self._table.clock_s

    def dense_state(self, name: str) -> F32:
        """Return a view of a dense variable's optimizer state."""
        spec, words, _ = self._dense.kernel_args(name)
        return words[spec.size :]

    def dense_weights(self, name: str) -> F32:
        """Return a view of a dense variable's weights."""
        spec, words, _ = self._dense.kernel_args(name)
        return words[: spec.size].reshape(spec.shape)

    def train_one(self, event_ts_us: int, statistics: Mapping[str, F32] | None = None) -> float:
        """Train on the example, and return its prediction before that. Raises TableFullError."""
        progress = self._progress
        now_s = progress.now_s(event_ts_us)
        self._gaps.before_push(now_s)
        self._budget.before_push()
        prediction = self._stepper.train_one(now_s, progress.random_seed())
        if statistics:
            self._dense.apply(statistics)
        progress.records += 1
        progress.event_ts_us = max(progress.event_ts_us, event_ts_us)
        return prediction

    def evict(self) -> None:
        """Evict the rows beyond the limits. Call this after each train_one() and the example's state updates."""
        self._budget.after_push()

    def finish(self, span: Span) -> None:
        """Record the offsets of the examples, and free expired rows."""
        count = span.end - span.begin
        # train_one() has counted each record, because the next one's random seed depends on that count. advance()
        # counts them again. The event times of 0 leave the shard's clock as it is.
        self._progress.records -= count
        self._progress.advance((span,), generation=0, event_ts_us=0)
        self._table.expire(now_s=self._progress.now_s(0), budget_rows=_SCANNED_ROWS * count)


def _read_kalman_state(dense: DenseStore, examples: ExamplePush) -> KalmanState:
    """Return the Kalman filter state that is kept in dense variables. Raises ShapeError if it is incomplete."""
    fields = examples.fields
    _, all_gains, _ = dense.kernel_args(GAINS)
    # A gain is a factor of one field's step size. It takes two values, and the first gain belongs to no field.
    gains = all_gains[2:]
    if gains.size != 2 * fields:
        raise ShapeError(
            f"the examples have {fields} fields, but dense variable {GAINS!r} has {gains.size // 2}"
        )

    if examples.known not in dense:
        if examples.loss >= WEIGHTED_LOGISTIC:
            raise ShapeError(
                f"training on numeric labels needs the dense variable {examples.known!r}"
            )
        return NO_KALMAN_STATE._replace(gains=gains)
    _, words, hyper = dense.kernel_args(examples.known)
    horizon = float(hyper[1])  # the hyperparameters of a RunningMean start with group and horizon
    return KalmanState(base_rate=words, gains=gains, horizon=horizon)
