"""A push of examples: one table and the dense variables beside it, learned into example by example.

Everything is checked before anything is touched.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import ShapeError, SpecError
from trilith.ps.gradients import check_gradient
from trilith.ps.kernels.losses import WEIGHTED_LOGISTIC
from trilith.ps.optimizers import GAINS, Kalman
from trilith.ps.table.examples import NOTHING_BESIDE, Beside

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.ps.dense import DenseStore
    from trilith.ps.messages import ExamplePush
    from trilith.ps.table import Table


def check_optimizer(table: Table, examples: ExamplePush) -> None:
    """Raise SpecError for a table whose optimizer cannot learn from these examples one by one."""
    spec = table.spec
    if isinstance(spec.optimizer, Kalman):
        return
    if examples.loss >= WEIGHTED_LOGISTIC:
        raise SpecError(
            f"table {examples.table!r} has the optimizer {spec.optimizer.name}; learning from numbers example by "
            "example needs kalman"
        )
    if spec.width != 1 or spec.initializer.kind != "zeros":
        raise SpecError(
            f"table {examples.table!r} has rows of {spec.width} weights that start at "
            f"{spec.initializer.kind}; learning by example needs one weight from zeros, or the "
            "optimizer kalman"
        )
    if examples.vectors is not None:
        raise SpecError(
            f"table {examples.table!r} has the optimizer {spec.optimizer.name}; learning by "
            "example beneath other layers needs kalman"
        )


def learn_checked(
    table: Table, dense: DenseStore, examples: ExamplePush, *, now_s: int, salt: int, version: int
) -> F32:
    """Learn, or raise before anything has changed; the probabilities from before learning, float32[n].

    version: see DenseStore.apply. The caller has called check_optimizer(). Raises ShapeError, NonFiniteGradientError, TableFullError.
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
            f"dense inputs are {list(examples.inputs.shape)}, dense variable "
            f"{examples.dense!r} is for {examples.labels.size} x {variable[0].size - 1}"
        )
    filtered = isinstance(table.spec.optimizer, Kalman)
    beside = _beside(dense, examples) if filtered else NOTHING_BESIDE
    probabilities = table.learn_examples(examples, variable, beside, now_s=now_s, salt=salt)
    if examples.vectors is not None:
        table.update(examples.vectors, now_s=now_s)
    dense.apply(examples.statistics, examples.origin, version)
    if examples.observed is not None:
        dense.apply(examples.observed(probabilities))
    return probabilities


def _beside(dense: DenseStore, examples: ExamplePush) -> Beside:
    """What the filter keeps beside the weights. Raises ShapeError where it has no gain for each field."""
    fields = examples.fields
    gains = dense.lend(GAINS)[1][2:]  # the first is no field's
    if gains.size != 2 * fields:
        raise ShapeError(
            f"examples have {fields} fields, dense variable {GAINS!r} is for {gains.size // 2}"
        )
    if examples.known not in dense:
        if examples.loss >= WEIGHTED_LOGISTIC:
            raise ShapeError(f"learning from numbers needs the dense variable {examples.known!r}")
        return NOTHING_BESIDE._replace(gains=gains)
    _, words, hyper = dense.lend(examples.known)
    return Beside(words, gains, float(hyper[1]))
