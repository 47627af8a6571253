"""The values and error handling of warm-up requests (docs/design/replicas.md#warm-up)."""

from __future__ import annotations

import logging
import math
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.errors import ModelOptionsError
from trilith.model.features import Numeric
from trilith.model.warm_up import warming_up
from trilith.serving.errors import NonFiniteOutputError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.model.features import FeatureSpec
    from trilith.serving.replica.weights import WeightSource

logger = logging.getLogger(__name__)

_LARGEST_EXPONENT = 700


def typical_numbers(spec: FeatureSpec) -> dict[str, float]:
    """Return the column values that numbers with a fixed scale map to 0, which is their mean or a first index."""
    values = {}
    for feature in spec.dense:
        if isinstance(feature, Numeric) and not feature.normalised:
            mean = feature.mean or 0.0
            if feature.transform == "sqrt":
                mean *= mean
            elif feature.transform != "none":
                sign = -1 if feature.transform == "signed_log1p" and mean < 0 else 1
                mean = sign * math.expm1(min(sign * mean, _LARGEST_EXPONENT))
            values[feature.column] = mean
    return values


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
