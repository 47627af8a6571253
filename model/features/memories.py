"""Memories: rows in which the stream keeps the latest of what happened to ids (ps.memories), and what examples are given of them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

from trilith.model.batch import FidColumn
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY, identify_nothing
from trilith.model.kernels.memories import recall
from trilith.model.lookup import LookupBuilder
from trilith.ps.event_order import orders_of
from trilith.ps.kernels.tallies import MOST_TICK, TICK_S

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.model.arrow import Column
    from trilith.model.batch import Batch
    from trilith.model.features.feature import Feature
    from trilith.model.features.rows import Rows

    # Rows of the table, float32[n, width], by id.
    Read = Callable[[U64], F32]


class Recalled(NamedTuple):
    """batch: completed. fids: uint64[u], unique, of the rows that were read; noted: what the examples add to them, float32[u, width].
    known: what they had before.
    """

    batch: Batch
    fids: U64
    noted: F32
    known: F32


class Memory(Protocol):
    """What completes examples by a table of memories."""

    @property
    def table(self) -> str:
        """Its name."""

    @property
    def features(self) -> Sequence[Feature]:
        """Those that it completes."""

    @property
    def expires(self) -> bool:
        """Whether its rows may. They stay as long as their ids are seen, also where nothing is added."""

    def complete(self, batch: Batch, pages: I64, read: Read, views: Bool | None = None) -> Recalled:
        """Give examples what was known just before their page. pages: where they begin, and their end, int64[p + 1]. views: bool[n],
        what is shown at its time; the others are actions on what was shown before. None: all.
        """

    def logged(self, batch: Batch) -> Mapping[str, Column]:
        """What a completed batch has of its features, as columns of impressions; see served_column()."""

    def as_served(self, batch: Batch, rows: Rows) -> Batch:
        """The batch with what logged() wrote into its records, where it did. It needs no completing afterwards."""


def served_column(feature: Feature) -> str:
    """The column of impressions with what the model was given. Not the feature's own: nobody said it at that time."""
    return f"{feature.name} as served"


def rows_of(keys: Sequence[U64], ids: Sequence[U64]) -> tuple[U64, list[I64]]:
    """The rows at some keys, uint64[n] each, without repetition; and for each of them the places of its own, int64[n], -1 where an id
    is missing or a placeholder.
    """
    fids, places = LookupBuilder({}).unique(np.concatenate(keys))
    places[identify_nothing(np.concatenate(ids))] = -1
    return fids, np.split(places, len(keys))


def is_missing(fids: U64) -> Bool:
    """Which ids say that there is none."""
    missing: Bool = (fids & np.uint64(IDENTITY_MASK)) == np.uint64(MISSING_IDENTITY)
    return missing


class Entries(NamedTuple):
    """What n examples leave behind, if something happened: bool[n]; bits: int64[n], 48 of each."""

    happened: Bool
    bits: I64


def recalled(
    batch: Batch, pages: I64, places: I64, entries: Entries, rows: F32, noted: F32, most: int
) -> FidColumn:
    """The 48 bits of the latest entries that each example finds, as a column. places: int64[n], the row of each; -1: none.

    rows, noted: float32[u, width], which are changed: see model.kernels.memories.recall. most: entries for each.
    """
    out = np.empty(batch.size * most, np.uint64)
    offsets = np.empty(batch.size + 1, np.int64)
    recall(
        places,
        pages,
        np.clip(batch.event_ts_us // (1_000_000 * TICK_S) + 1, 1, MOST_TICK),
        orders_of(batch.event_ts_us, batch.ranks),
        entries.happened,
        entries.bits,
        rows.reshape(-1).view(np.uint32),
        noted.reshape(-1).view(np.uint32),
        rows.shape[1],
        most,
        out,
        offsets,
    )
    return FidColumn(out[: offsets[-1]], offsets)


def identities(fids: U64) -> I64:
    """The low 48 bits of ids. As a value of a feature, each makes its id again."""
    return (fids & np.uint64(IDENTITY_MASK)).view(np.int64)
