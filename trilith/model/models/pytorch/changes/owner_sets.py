"""Sets of owners: the features, variables and operators that a value stems from, and the labels that it serves.

A set is a Python integer with one bit for each owner, so `|` is a union and `&` an intersection.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, Literal, cast

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from numpy.typing import NDArray

type OwnerSet = int
# An array of sets. Its dtype is `object`, because a module can have more than 64 owners.
type OwnerSets = NDArray[Any]
type OwnerKind = Literal["feature", "label", "variable", "operator"]

# This bit marks a value that depends on some input, even if it belongs to no single feature.
VARIES: OwnerSet = 1
# The set of an element that nothing has read. It has all bits, so it is neutral in intersections.
UNREAD: OwnerSet = -1


class OwnerBits:
    """Gives each owner a bit on first use. The two modules of a comparison share one instance."""

    def __init__(self) -> None:
        self._bits: dict[tuple[OwnerKind, str], OwnerSet] = {}
        self._kinds: dict[OwnerKind, OwnerSet] = {}

    def one(self, kind: OwnerKind, name: str) -> OwnerSet:
        """Return the set of one owner."""
        if (kind, name) not in self._bits:
            bit = VARIES << (1 + len(self._bits))  # the lowest bit is VARIES itself
            self._bits[kind, name] = bit
            self._kinds[kind] = self.every(kind) | bit
        return self._bits[kind, name]

    def several(self, kind: OwnerKind, names: Iterable[str]) -> OwnerSet:
        """Return the set of these owners."""
        return sum({self.one(kind, name) for name in names})

    def every(self, kind: OwnerKind) -> OwnerSet:
        """Return the set of all owners of a kind that have a bit so far."""
        return self._kinds.get(kind, 0)

    def renamer(self, names: Mapping[str, str]) -> Callable[[OwnerSets], OwnerSets]:
        """Return a function that replaces variables in sets. `names` has the new name for each old one."""
        bits = {self.one("variable", old): self.one("variable", new) for old, new in names.items()}
        others = ~sum(bits)

        @cache
        def rename(owners: OwnerSet) -> OwnerSet:
            return (owners & others) | sum(new for old, new in bits.items() if owners & old)

        # NumPy's stubs do not show that the result is an array if the argument is one.
        return cast("Callable[[OwnerSets], OwnerSets]", np.frompyfunc(rename, 1, 1))


def intersection(sets: OwnerSets) -> OwnerSet:
    """Return the owners that all sets share."""
    return int(np.bitwise_and.reduce(sets.ravel()))


def union(sets: OwnerSets) -> OwnerSet:
    """Return the owners that any set has."""
    return int(np.bitwise_or.reduce(sets.ravel()))


def intersect_to(sets: OwnerSets, shape: Sequence[int]) -> OwnerSets:
    """Intersect sets along the axes in which an array of `shape` would be broadcast to them.

    For example, sets of shape [n, k, m] and the shape [k, 1] give a result of shape [k, 1].
    """
    for axis in range(-sets.ndim, 0):
        if -axis > len(shape) or shape[axis] == 1:
            sets = np.bitwise_and.reduce(sets, axis, keepdims=True)
    return sets.reshape(sets.shape[-len(shape) :])


def are_nested(first: OwnerSet, second: OwnerSet) -> bool:
    """Return whether one set contains the other."""
    shared = first & second
    return shared in (first, second)
