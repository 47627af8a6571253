"""The steps, synthetic requests and error handling of a model's warm-up (docs/design/replicas.md#warm-up).

Kernels take another path for more than BRIEF values, so each warm-up input is just larger than that.
"""

from __future__ import annotations

import logging
import math
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.base.jit.decorators import BRIEF
from trilith.model.errors import ModelOptionsError
from trilith.model.features import Numeric
from trilith.model.loss import finite_predictions
from trilith.model.model import prepare_for_inference
from trilith.model.models.mlp import warm_up_layers
from trilith.model.warm_up import warming_up
from trilith.serving.errors import NonFiniteOutputError
from trilith.serving.exploration.policies import BEST_FIRST, Explore, Thompson, sample_slate
from trilith.serving.predict.query import Query

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from trilith.model.features import FeatureSpec
    from trilith.model.pipeline import Pipeline
    from trilith.serving.replica.weights import WeightSource

logger = logging.getLogger(__name__)

# exp() overflows a float64 above 709.
_LARGEST_EXPONENT = 700
# A matrix size that fills OpenBLAS's packing buffers. 400 would be enough.
_BLAS_SIDE = 512


@cache
def touch_blas_memory() -> None:
    """Make OpenBLAS touch all of its packing buffers once, which also benefits processes forked later.

    Its kernels prefetch beyond the packed data, and each prefetch of an untouched page is a wasted page-table
    walk. That made scoring 100 candidates 3.5 times slower (Zen CPU, virtual machine).
    """
    square = np.ones((_BLAS_SIDE, _BLAS_SIDE), np.float32)
    np.matmul(square, square)


def warm_up_pipeline(model: Pipeline) -> None:
    """Load the kernels of a model's layers and of its loss."""
    prepare_for_inference(model.core)
    if model.is_layered:
        warm_up_layers(backward=False)
    shape = (BRIEF + 1, len(model.loss.heads)) if model.loss.heads else (BRIEF + 1,)
    finite_predictions(model.loss, np.zeros(shape, np.float32))


def warm_up_sampling(*, has_deviations: bool) -> None:
    """Load the kernels that choose a slate."""
    policy = Thompson() if has_deviations else BEST_FIRST
    sample_slate(Explore(policy), np.zeros(BRIEF + 1), np.ones(BRIEF + 1), "")


def large_batch_size(spec: FeatureSpec) -> int:
    """Return the fewest examples that have more than BRIEF numeric inputs, or 2 if the model has none."""
    width = len(spec.layout.normalised) or spec.layout.dense_width
    return BRIEF // width + 1 if width else 2


def synthetic_query(
    spec: FeatureSpec, columns: Iterable[str], value: str | int, now_us: int
) -> Query:
    """Return a query with one candidate. Each column has its typical number, or else `value`."""
    numbers = typical_numbers(spec)
    context = pa.RecordBatch.from_pydict({name: [numbers.get(name, value)] for name in columns})
    single_row = pa.RecordBatch.from_arrays([pa.nulls(1)], names=["\0"])
    return Query(single_row, context, now_us, synthetic=True)


def typical_numbers(spec: FeatureSpec) -> dict[str, float]:
    """Return, for the column of each numeric feature with a fixed scale, the value that becomes the input 0."""
    values = {}
    for feature in spec.dense:
        if isinstance(feature, Numeric) and not feature.normalised:
            values[feature.column] = _invert_transform(feature.transform, feature.mean or 0.0)
    return values


def _invert_transform(transform: str, value: float) -> float:
    if transform == "none":
        return value
    if transform == "sqrt":
        return value * value
    sign = -1 if transform == "signed_log1p" and value < 0 else 1
    return sign * math.expm1(min(sign * value, _LARGEST_EXPONENT))


@contextmanager
def allow_undefined_outputs(weights: WeightSource) -> Iterator[None]:
    """Mark requests as synthetic, and log a model's failure on them instead of raising it, unless its weights are damaged."""
    try:
        with warming_up():
            yield
    except (ModelOptionsError, NonFiniteOutputError) as error:
        if any(np.isnan(array).any() for array in weights.read({}).dense.values()):
            raise
        reason = error if isinstance(error, ModelOptionsError) else "its output is not finite"
        logger.warning(
            "the model cannot score a synthetic warm-up request (%s). It is served anyway, and "
            "its first requests may be slower",
            reason,
        )
