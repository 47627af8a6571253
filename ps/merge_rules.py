"""Merge rules, which define how a shard applies an update to a row of a state table (docs/design/state.md#merge-rules).

Rows are arrays of 32-bit words with the dtype float32. A rule may read the words as any type.
Importing this module loads no kernels, so offline commands can use it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32, I64, U32, U64

# Stores record AppendLatest and KeepLatest under this name.
LATEST = "latest by event order"


class SummedFloats(NamedTuple):
    """The floats that a rule adds to its rows: the words [first::step] of a flattened update.

    largest_bits: The bit pattern of the largest finite value of such a word.
    """

    first: int
    step: int
    largest_bits: int


ALL_FLOAT32 = SummedFloats(first=0, step=1, largest_bits=0x7F7F_FFFF)
# The second word of a float64 has its exponent.
ALL_FLOAT64 = SummedFloats(first=1, step=2, largest_bits=0x7FEF_FFFF)


class MergeRule(ABC):
    """The base class of merge rules. Subclasses are frozen dataclasses.

    A missing row reads as zeros. The result should not depend on the order of updates, because
    workers push concurrently. `is_idempotent` means that merging an update twice has no further effect.
    """

    name: ClassVar[str]
    is_idempotent: ClassVar[bool] = True
    # Whether the first word of a row is its number of examples, which eviction then takes as its evidence.
    counts_examples: ClassVar[bool] = False
    # A shard rejects an update in which one of these floats is not finite.
    summed_floats: ClassVar[SummedFloats | None] = None

    @property
    def row_limit(self) -> int | None:
        """The number of rows beyond which the table evicts, whatever the memory policy is."""
        return None

    @property
    def stored_as(self) -> str:
        """The string that identifies the rule and its settings in a checkpoint store."""
        return self.name

    @abstractmethod
    def merge(self, rows: F32, updates: F32) -> F32:
        """Return `rows` merged with `updates`, both float32[n, width]. May modify `rows`."""

    def last_seen_s(self, rows: F32, now_s: int) -> U32:
        """Return the event time from which the TTL of each merged row runs."""
        # np.full() takes several times as long for a few rows.
        seen_s = np.empty(len(rows), np.uint32)
        seen_s.fill(now_s)
        return seen_s


class EntryRule(MergeRule):
    """A merge rule whose updates are short entries instead of whole rows. An update may repeat a feature ID."""

    entry_width: ClassVar[int]
    is_idempotent = False

    @abstractmethod
    def add(self, rows: F32, places: I64, entries: F32) -> None:
        """Add entry i (float32[n, entry_width]) to rows[places[i]], in order. Both arrays are contiguous."""

    def merge(self, rows: F32, updates: F32) -> F32:
        self.add(rows, np.arange(len(rows)), np.array(updates))
        return rows

    def destinations(self, fids: U64, read: Callable[[str, U64], F32]) -> U64:
        """Return the key of each entry's row, which must be in the hash bucket of the entry's feature ID.

        read: Returns rows of one of the shard's tables, without the updates of this push.
        """
        del read
        return fids


@dataclass(frozen=True)
class Overwrite(MergeRule):
    """A merge rule that replaces the row with the update. Checkpoints record this rule as "sgd"."""

    stored_as: str = "sgd"
    name = "overwrite"

    def merge(self, rows: F32, updates: F32) -> F32:
        del rows
        return updates


class AttachToEmbedding(Overwrite):
    """An update rule for auxiliary rows that are kept only while their feature ID has an embedding.

    An existing row is rewritten only if its feature has a TTL, to renew that TTL. An update may have one more
    word than a row: the time of the ID's latest event in seconds, as a uint32. The TTL then runs from that time.
    """

    name = "attach to embedding"


@dataclass(frozen=True)
class AppendLatest(MergeRule):
    """A merge rule that keeps the most recent entries of a sequence. See ps.kernels.sequences for the layout."""

    name = "append latest"
    stored_as = LATEST

    def merge(self, rows: F32, updates: F32) -> F32:
        from trilith.ps.kernels.sequences import merge_sequences

        merge_sequences(as_uint32(rows), as_uint32(np.ascontiguousarray(updates)), rows.shape[1])
        return rows


@dataclass(frozen=True)
class KeepLatest(MergeRule):
    """A merge rule that keeps the row with the later event time, or the update on a tie."""

    name = "keep latest"
    stored_as = LATEST

    def merge(self, rows: F32, updates: F32) -> F32:
        is_later = np.ones(len(rows), np.bool_)  # whether the update wins
        # A row starts with its time bucket, and ends with the low and high word of its sort key (ps.state.event_order).
        # Compare from the least significant word to the most significant, so that the last word that differs decides.
        for word in (-2, -1, 0):
            stored = rows[:, word].view(np.uint32)
            pushed = updates[:, word].view(np.uint32)
            is_later = np.where(stored == pushed, is_later, pushed > stored)
        return np.where(is_later[:, None], updates, rows)


def as_uint32(rows: F32) -> U32:
    """Return a flat uint32 view of C-contiguous rows, as kernels take them."""
    return rows.reshape(-1).view(np.uint32)
