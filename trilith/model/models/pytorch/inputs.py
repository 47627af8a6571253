"""The arguments of a user's PyTorch module.

ModuleShapes and ModuleInputs are tuples of six fields, which programs may unpack. Their other members are plain attributes.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping


class _ShapeFields(NamedTuple):
    dim: int
    ids: tuple[str, ...]
    numbers: tuple[str, ...]
    histories: Mapping[str, int]
    vectors: Mapping[str, int]
    labels: int


class ModuleShapes(_ShapeFields):
    """The input and output shapes of a PyTorch module, passed as the first argument of its class.

    Attributes:
        dim: The embedding size.
        dims: Each feature's embedding size.
        ids: The feature names in ModuleInputs.ids, in order.
        numbers: Those in ModuleInputs.numbers.
        histories: The maximum length of each history or sequence.
        vectors: Each vector's size.
        labels: The logits per example.
    """

    dims: Mapping[str, int]


class _InputFields(NamedTuple):
    ids: Any
    linear: Any
    numbers: Any
    histories: Mapping[str, Any]
    lengths: Mapping[str, Any]
    vectors: Mapping[str, Any]


class ModuleInputs(_InputFields):
    """The tensors of a batch of n examples, passed to a PyTorch module's forward().

    Attributes:
        ids: `[n, len(ids), dim]`, embeddings, pooled if multi-valued. None if their sizes differ.
        flat: `[n, sum of sizes]`, the same embeddings, concatenated.
        linear: `[n]`, the sum of the IDs' linear weights.
        numbers: `[n, len(numbers)]`, scaled.
        vectors: Each `[n, size]`.
        histories: Each history or sequence, `[n, longest, dim]`, zero-padded.
        lengths: Their lengths, int64[n].
        weights: The weights of each sequence that has them, `[n, longest]`.
        is_synthetic: True in startup checks, warm-ups and exports, and false for real records. Use it only to debug.
    """

    flat: Any
    weights: Mapping[str, Any]
    shapes: ModuleShapes
    is_synthetic: bool = False

    @cached_property
    def embeddings(self) -> Mapping[str, Any]:
        """The embeddings of `flat` by feature, each `[n, size]`."""
        sizes = [self.shapes.dims[name] for name in self.shapes.ids]
        # A split has a cheaper gradient than slices, but an export can drop the slices that are not used.
        if not sys.modules["torch"].compiler.is_exporting():
            return dict(zip(self.shapes.ids, self.flat.split(sizes, 1), strict=True))
        spans = zip(self.shapes.ids, accumulate(sizes), sizes, strict=True)
        return {name: self.flat.narrow(1, end - size, size) for name, end, size in spans}

    @cached_property
    def scalars(self) -> Mapping[str, Any]:
        """The columns of `numbers` by feature, each `[n, 1]`."""
        return {name: self.numbers[:, at : at + 1] for at, name in enumerate(self.shapes.numbers)}


@dataclass
class ModuleItems:
    """The argument `items` of a module's loss(). Items are numbered from 0 within each batch.

    Attributes:
        ids: int64[n], the item of each example.
        histories: The items of each history or sequence of the item, int64[n, longest], padded with -1.
        sampled_ids: int64[m], the items of the positive examples and of their drawn negatives.
        log_q: The logarithm of each item's share of recent positives. Index it with any of the above.
    """

    ids: Any
    histories: Mapping[str, Any]
    sampled_ids: Any
    log_q: Any
    _load_sampled: Callable[[], ModuleInputs]

    @cached_property
    def sampled(self) -> ModuleInputs:
        """The features of the m sampled items, for the module's item_vectors()."""
        return self._load_sampled()
