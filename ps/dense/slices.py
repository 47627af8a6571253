"""Split large dense variables into slices, so that each shard holds an equal part (docs/design/parallel-training.md#slices).

In model updates and messages, a slice is a flat dense variable of its own. Its key, such as `mlp.0.weight[2/4
of 4096x1024]`, lets a reader join slices without knowing the model. In this module, `held` maps keys to values as
shards hold them, so it can have both slices and whole variables.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.arrays import F32
from trilith.ps.block.block import DenseDelta

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from trilith.ps.optimizers import Optimizer
    from trilith.ps.recycling import RecycledMemory

# 4 MiB. Smaller variables keep a single owner, which includes all layers of the default models.
MIN_SLICED_SIZE = 1 << 20
_KEY = re.compile(r"(.+)\[(\d+)/(\d+) of (\d+(?:x\d+)*)\]", re.DOTALL)


class Slice(NamedTuple):
    """One shard's slice of a dense variable: a range of consecutive elements in C order."""

    name: str
    shape: tuple[int, ...]
    shard: int
    shards: int

    @property
    def key(self) -> str:
        """The name that identifies the slice in model updates and messages."""
        return f"{self.name}[{self.shard}/{self.shards} of {'x'.join(map(str, self.shape))}]"

    @property
    def flat_range(self) -> slice:
        """The slice's range in the flattened variable."""
        size = math.prod(self.shape)
        return slice(size * self.shard // self.shards, size * (self.shard + 1) // self.shards)

    def copy_from(self, whole: DenseDelta) -> DenseDelta:
        """Copy this slice's weights and optimizer state out of the whole variable."""
        by_element, shared = _split_optimizer_state(whole)
        # The slice's state has the same layout: its range of each per-element array, and then the shared values.
        state = np.concatenate([*by_element[:, self.flat_range], shared])
        return DenseDelta(whole.weights.reshape(-1)[self.flat_range].copy(), state)

    def extract_words(self, whole: F32) -> F32:
        """Return a copy of this slice's words, which are its flat weights followed by its optimizer state."""
        by_element, shared = _split_words(whole, math.prod(self.shape))
        return np.concatenate([*by_element[:, self.flat_range], shared])

    def insert_words(self, words: F32, whole: F32) -> None:
        """Write this slice's words into those of the whole variable. This is the inverse of extract_words()."""
        by_element, shared = _split_words(whole, math.prod(self.shape))
        target = by_element[:, self.flat_range]
        target[:], shared[:] = _split_words(words, target.shape[1])


def is_large_enough_to_slice(size: int) -> bool:
    """Return whether a dense variable with `size` elements is large enough to be split across shards."""
    return size >= MIN_SLICED_SIZE


def is_sliced(size: int, optimizer: Optimizer) -> bool:
    """Return whether a dense variable of this size and optimizer is split across a job's shards."""
    return is_large_enough_to_slice(size) and optimizer.is_elementwise


@lru_cache(maxsize=1 << 16)
def parse_slice_key(key: str) -> Slice | None:
    """Parse the key of a slice. Return None for the name of a whole variable."""
    match = _KEY.fullmatch(key)
    if match is None:
        return None
    name, shard, shards, shape = match.groups()
    return Slice(name, tuple(map(int, shape.split("x"))), int(shard), int(shards))


def variable_name(key: str) -> str:
    """Return a dense variable's name, given the key of the variable or of one of its slices."""
    piece = parse_slice_key(key)
    return key if piece is None else piece.name


def split_deltas(
    whole: Mapping[str, DenseDelta], sliced: Collection[str], shards: int
) -> dict[str, DenseDelta]:
    """Return the variables by key, splitting those named in `sliced` into one slice per shard."""
    held = {}
    for name, value in whole.items():
        if name in sliced and shards > 1:
            slices = (Slice(name, value.weights.shape, shard, shards) for shard in range(shards))
            held.update({piece.key: piece.copy_from(value) for piece in slices})
        else:
            held[name] = value
    return held


def join_deltas(held: Mapping[str, DenseDelta]) -> dict[str, DenseDelta]:
    """Return whole variables with their optimizer state. A variable that lacks a slice is left out."""
    whole, sliced = _group_slices(held)
    for name, (shape, slices) in sliced.items():
        by_element, shared = zip(*map(_split_optimizer_state, slices), strict=True)
        weights = np.concatenate([piece.weights for piece in slices]).reshape(shape)
        # Join each per-element array across the slices, and flatten them. Take the shared values from the first slice.
        state = np.append(np.concatenate(by_element, axis=1), shared[0])
        whole[name] = DenseDelta(weights, state)
    return whole


def join_weights(
    held: Mapping[str, F32], memory: Mapping[str, RecycledMemory] | None = None
) -> dict[str, F32]:
    """Return the weights of whole variables, optionally in each one's `memory`. One that lacks a slice is left out."""
    whole, sliced = _group_slices(held)
    for name, (shape, slices) in sliced.items():
        out = None if memory is None else memory[name].allocate_floats(math.prod(shape))
        whole[name] = np.concatenate(slices, out=out).reshape(shape)
    return whole


def join_weights_lazily(held: Mapping[str, F32], before: Mapping[str, F32]) -> Mapping[str, F32]:
    """Return a mapping of dense weights that reassembles each variable from its slices on first access.

    Reassembling lazily avoids one copy of the variable for each shard's update.

    before: The previous result. A variable keeps its previous array if its slices are unchanged or
        incomplete.
    """
    whole, sliced = _group_slices(held)
    # The variables of which `held` has only some slices.
    incomplete = {variable_name(key) for key in held} - whole.keys() - sliced.keys()
    if not sliced and not incomplete:
        return whole

    earlier = before.variables if isinstance(before, _LazyJoinedWeights) else before
    variables: dict[str, F32 | _PendingSlices] = {
        **whole,
        **{name: earlier[name] for name in incomplete if name in earlier},
    }
    for name, (shape, slices) in sliced.items():
        previous = earlier.get(name)
        if isinstance(previous, _PendingSlices) and previous.has_same_arrays(slices):
            variables[name] = previous
        else:
            variables[name] = _PendingSlices(shape, slices)
    return _LazyJoinedWeights(variables)


@dataclass(slots=True)
class _PendingSlices:
    """The slices of one variable, and the whole variable once it has been read."""

    shape: tuple[int, ...]
    slices: Sequence[F32]
    whole: F32 | None = None

    def has_same_arrays(self, slices: Sequence[F32]) -> bool:
        return list(map(id, self.slices)) == list(map(id, slices))


class _LazyJoinedWeights(Mapping[str, F32]):
    """A thread-safe mapping of dense variables by name, each reassembled from its slices on first access."""

    def __init__(self, variables: Mapping[str, F32 | _PendingSlices]) -> None:
        self.variables = variables

    def __getitem__(self, name: str) -> F32:
        variable = self.variables[name]
        if not isinstance(variable, _PendingSlices):
            return variable
        # Threads that race here compute equal arrays, so no lock is needed.
        if variable.whole is None:
            variable.whole = np.concatenate(variable.slices).reshape(variable.shape)
        return variable.whole

    def __contains__(self, name: object) -> bool:
        return name in self.variables

    def __iter__(self) -> Iterator[str]:
        return iter(self.variables)

    def __len__(self) -> int:
        return len(self.variables)


def _group_slices[T](
    held: Mapping[str, T],
) -> tuple[dict[str, T], dict[str, tuple[tuple[int, ...], list[T]]]]:
    """Return the unsliced variables by name, and (shape, slices in order) by name for the sliced ones.

    A variable that lacks a slice is in neither result.
    """
    whole: dict[str, T] = {}
    # The slices by shard, for each (name, shape, number of shards).
    by_variable: dict[tuple[str, tuple[int, ...], int], dict[int, T]] = {}
    for key, value in held.items():
        piece = parse_slice_key(key)
        if piece is None:
            whole[key] = value
        else:
            by_variable.setdefault((piece.name, piece.shape, piece.shards), {})[piece.shard] = value

    complete = {
        name: (shape, [slices[shard] for shard in range(shards)])
        for (name, shape, shards), slices in by_variable.items()
        if slices.keys() == set(range(shards))
    }
    return whole, complete


def _split_optimizer_state(value: DenseDelta) -> tuple[F32, F32]:
    """Split optimizer state into per-element values, float32[k, size], and shared values.

    The flat state is k arrays of the weights' size, followed by a few shared values such as Adam's step count. Every
    slice has its own copy of the shared values.
    """
    return _split_words(value.state, value.weights.size)


def _split_words(words: F32, size: int) -> tuple[F32, F32]:
    """Return views of the leading arrays of `size` elements, as float32[k, size], and of the values after them."""
    k = words.size // size
    return words[: k * size].reshape(k, size), words[k * size :]
