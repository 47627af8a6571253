"""Train one table and its dense variables on the shard, one example at a time.

All input is validated before any state changes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import ShapeError, SpecError
from trilith.ps.gradients import check_gradient
from trilith.ps.kernels.losses import WEIGHTED_LOGISTIC
from trilith.ps.optimizers import GAINS, Kalman
from trilith.ps.table.examples import NO_KALMAN_STATE, KalmanState

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.dense import DenseStore
    from trilith.ps.messages import ExamplePush
    from trilith.ps.table import Table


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


def learn_checked(
    table: Table, dense: DenseStore, examples: ExamplePush, *, now_s: int, salt: int, version: int
) -> F32:
    """Train on the examples, and return the probabilities predicted before each update, float32[n].

    Call check_optimizer() first. See DenseStore.apply for `version`. Raises ShapeError,
    NonFiniteGradientError or TableFullError before any state changes.
    """
    table.check_examples(examples, now_s=now_s)
    vectors = None if examples.vectors is None else examples.vectors.grads
    for name, given in (
        ("dense inputs", examples.inputs),
        ("labels", examples.labels),
        ("values", examples.values),
        ("importance", examples.importance),
        ("logits", examples.logits),
        (f"table {examples.table!r}", vectors),
    ):
        if given is not None:
            check_gradient(name, given)
    dense.check(examples.statistics)
    variable = dense.lend(examples.dense)
    if examples.inputs.shape != (examples.labels.size, variable[0].size - 1):
        raise ShapeError(
            f"the dense inputs have shape {list(examples.inputs.shape)}, but dense variable "
            f"{examples.dense!r} expects {examples.labels.size} x {variable[0].size - 1}"
        )
    filtered = isinstance(table.spec.optimizer, Kalman)
    beside = _beside(dense, examples) if filtered else NO_KALMAN_STATE
    probabilities = table.learn_examples(examples, variable, beside, now_s=now_s, salt=salt)
    if examples.vectors is not None:
        table.update(examples.vectors, now_s=now_s)
    dense.apply(examples.statistics, examples.origin, version)
    if examples.observed is not None:
        dense.apply(examples.observed(probabilities))
    return probabilities


def _beside(dense: DenseStore, examples: ExamplePush) -> KalmanState:
    """Return the Kalman filter state that is kept in dense variables. Raises ShapeError if it is incomplete."""
    fields = examples.fields
    gains = dense.lend(GAINS)[1][2:]  # the first gain belongs to no field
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
    _, words, hyper = dense.lend(examples.known)
    return KalmanState(words, gains, float(hyper[1]))
