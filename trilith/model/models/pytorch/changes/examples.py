"""The synthetic examples on which a module is traced, and on which two traces are compared."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.models.pytorch.changes.trace import EXAMPLES
from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.models.pytorch.changes.operators import Tensor
    from trilith.model.models.pytorch.changes.trace import Input

# The lengths of the examples' sequences. They are short, so that they fit after `last` changes.
LENGTHS = (3, 1, 2, 3, 2)


def example_inputs(inputs: Sequence[Input], silent: Collection[str] = ()) -> list[Tensor]:
    """Return a random tensor for each input. The `silent` features are zero or empty."""
    torch = import_torch()
    tensors = []
    for entry in inputs:
        draw = _lengths if entry.kind == "lengths" else _values
        tensors.append(torch.from_numpy(draw(entry, is_silent=entry.feature in silent)))
    return tensors


def _lengths(entry: Input, *, is_silent: bool) -> I64:
    # For an input of lengths, `shape` holds their bounds instead of a shape.
    least, greatest = entry.shape
    return np.array(LENGTHS, np.int64).clip(max=least if is_silent else greatest)


def _values(entry: Input, *, is_silent: bool) -> F32:
    if is_silent:
        return np.zeros((EXAMPLES, *entry.shape), np.float32)

    # The seed and the order of the axes make the values independent of other features and of `last`.
    rng = np.random.default_rng([*entry.feature.encode()])
    values = np.moveaxis(rng.uniform(-1, 1, (*entry.shape, EXAMPLES)), -1, 0)

    if entry.kind in ("sequence", "weights"):
        is_padding = np.arange(entry.shape[0]) >= np.array(LENGTHS)[:, None]
        values[is_padding] = 0

    if entry.kind == "flag":
        values = np.where(values > 0, 1.0, 0.0)
    elif entry.kind == "positive":
        values = 1 + values
    elif entry.kind == "weights":
        values = abs(values)
    return np.array(values, np.float32, order="C")
