"""Histories: the last things that an id acted on, as ids of a feature that names such things."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.base.section import Name, key, section
from trilith.model.arrow import Lists, nulls
from trilith.model.batch import FidColumn
from trilith.model.features.categorical import MultiValued
from trilith.model.features.feature import (
    DEFAULT_TABLE,
    AnyPooling,
    FidFeature,
    with_one_id,
)
from trilith.model.features.memories import (
    Entries,
    Recalled,
    identities,
    is_missing,
    recalled,
    rows_of,
    served_column,
)
from trilith.model.fids import IDENTITY_MASK, slot_prefix
from trilith.ps.features import HISTORIES

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Self

    from trilith.base.arrays import I64, U64, Bool
    from trilith.model.arrow import Column
    from trilith.model.batch import Batch
    from trilith.model.features.feature import Feature
    from trilith.model.features.memories import Read
    from trilith.model.features.rows import Rows

# An odd number: each slot has a pattern of its own.
_PATTERN = 0x9E37_79B9_7F4B


@section
class History(FidFeature):
    """The last things that somebody acted on, from the stream itself: records and requests only say who it is.

    Each is an id of the feature `of`, whose rows it shares. To act is to have a positive label, the first of several.
    """

    kind = "history"
    reads = "values"
    has_many = True
    has_own_rows = False

    name: str
    of: Name = key("The feature that says what was acted on.", "article")
    by: Name = key("The feature that says who did.", "user")
    last: int = key("How many of the latest are kept.", 20, ge=1, le=200, default=20)
    pooling: AnyPooling = key(
        "How their embeddings become one. attention: each counts by how well it fits what is shown, and how late it is.",
        "attention",
        default="sum",
    )
    slot: int = 0
    table: str = DEFAULT_TABLE

    @property
    def members(self) -> tuple[str, ...]:
        return (self.of, self.by)

    @property
    def is_remembered(self) -> bool:
        return True

    @property
    def target(self) -> str:
        return self.of

    @property
    def longest(self) -> int:
        return self.last

    def meaning(self) -> dict[str, str]:
        """Without how many: the same vectors are added up."""
        return {"pooling": self.pooling}

    def among(self, others: Mapping[str, Feature]) -> Self:
        thing, _ = (with_one_id(self, "a history", name, others) for name in self.members)
        return replace(self, slot=thing.slot, table=thing.table)

    def extract(self, rows: Rows, done: Mapping[str, FidColumn]) -> FidColumn:
        """No ids yet: Histories.complete() puts them there."""
        del done
        return FidColumn.empty(rows.size)

    def keys(self, who: U64) -> U64:
        """Where the histories of ids are, uint64[n]: others of the same ids, of other things, lie elsewhere."""
        return who ^ np.uint64(self.slot * _PATTERN & IDENTITY_MASK)


@dataclass(frozen=True, slots=True)
class Histories:
    """The histories of a job; see model.features.memories.Memory."""

    features: tuple[History, ...]
    expires: bool = False

    @property
    def table(self) -> str:
        return HISTORIES

    def complete(self, batch: Batch, pages: I64, read: Read, views: Bool | None = None) -> Recalled:
        del views  # an action is what counts
        size = batch.size
        who = [batch.columns[one.by].fids for one in self.features]
        keys = [one.keys(fids) for one, fids in zip(self.features, who, strict=True)]
        fids, places = rows_of(keys, who)
        known = read(fids)
        noted = np.zeros_like(known)
        columns = dict(batch.columns)
        for one, own in zip(self.features, places, strict=True):
            things = batch.columns[one.of].fids
            acted = np.zeros(size, np.bool_)
            if batch.labels is not None:
                acted = batch.labels.reshape(size, -1)[:, 0] > 0
            entries = Entries(acted & ~is_missing(things), identities(things))
            # A copy: two features may be of the same rows, and that of the second are as they were, too.
            found = recalled(batch, pages, own, entries, known.copy(), noted, one.last)
            columns[one.name] = replace(found, fids=found.fids | slot_prefix(one.name, one.slot))
        return Recalled(replace(batch, columns=columns), fids, noted, known)

    def logged(self, batch: Batch) -> Mapping[str, Column]:
        found = {}
        for one in self.features:
            column = batch.columns[one.name]
            offsets = np.append(0, np.cumsum(column.lengths))
            found[served_column(one)] = Lists(offsets, pa.array(identities(column.fids))).column
        return found

    def as_served(self, batch: Batch, rows: Rows) -> Batch:
        columns = dict(batch.columns)
        for one in self.features:
            name = served_column(one)
            if rows.says(name):
                served = MultiValued(one.name, name, one.slot).extract(rows, {})
                both = FidColumn.concatenated([served, columns[one.name]])
                lacks = nulls(rows.column(one.name, name))
                # Another model may have been given more.
                columns[one.name] = both.take(np.arange(batch.size) + lacks * batch.size, one.last)
        return replace(batch, columns=columns)
