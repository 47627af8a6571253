"""A model's removals as one value, and the notice that carries them to other models."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self

import numpy as np

from trilith.ps.block.fields import FieldReader
from trilith.ps.deletions import NO_DELETIONS, Deletions
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.records.withdrawals import decode_withdrawals, encode_withdrawals
from trilith.ps.store.removals.columns import ModelColumns, are_distinctive
from trilith.ps.store.removals.skips import (
    NO_SKIPS,
    SkipHistory,
    decode_skip_history,
    encode_skip_history,
)
from trilith.ps.withdrawals import Withdrawals

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.base.arrays import U64

_BYTES_PER_ID = 8


@dataclass(frozen=True, slots=True, eq=False)
class Removals:
    """The deleted IDs, withdrawn items and skipped ranges of a model. Merges may repeat, and come in any order."""

    deletions: Deletions = NO_DELETIONS
    withdrawals: Withdrawals = field(default_factory=Withdrawals)
    skips: SkipHistory = NO_SKIPS

    def merged(self, other: Removals) -> Removals:
        """Return the removals of both, or this object if it has them all. An unchanged list stays the same object."""
        merged = Removals(
            self.deletions.merged(other.deletions.ids),
            self.withdrawals.merged(other.withdrawals),
            self.skips.merged(other.skips),
        )
        return self if merged.has_same_lists(self) else merged

    def with_notices(self, notices: Iterable[Notice], columns: ModelColumns) -> Removals:
        """Merge the removals of other models into those of a model that reads these columns."""
        removals = self
        for notice in notices:
            removals = removals.merged(notice.removals_for(columns))
        return removals

    def has_same_lists(self, other: Removals) -> bool:
        """Return whether both hold the same objects, which is a cheap test for a change."""
        return (
            self.deletions is other.deletions
            and self.withdrawals is other.withdrawals
            and self.skips is other.skips
        )


@dataclass(frozen=True, slots=True, eq=False)
class Notice:
    """A model's removals, with the columns to which they refer.

    has_same_items: Whether every receiver recommends the sender's items. That holds for the models that one job
        serves, but one reader of an event log may recommend songs, and another artists.
    """

    columns: ModelColumns
    removals: Removals
    has_same_items: bool = True

    def removals_for(self, receiver: ModelColumns) -> Removals:
        """Return the removals as they apply to a model that may have other names for the columns."""
        return Removals(
            self._deletions_for(receiver), self._withdrawals_for(receiver), self.removals.skips
        )

    def unmatched_columns(self, receiver: ModelColumns) -> dict[str, set[str]]:
        """Return the columns whose deleted IDs could not follow a rename, each with its possible new names."""
        unmatched = {}
        listed = self.removals.deletions.ids
        for column, ids in listed.items():
            successors = self.columns.possible_successors(column, receiver)
            small = ids[~are_distinctive(ids)]
            has_followed = any(np.isin(small, listed.get(new, ())).all() for new in successors)
            if successors and not has_followed:
                unmatched[column] = successors
        return unmatched

    def _deletions_for(self, receiver: ModelColumns) -> Deletions:
        # The IDs also keep their own column, because the receiver passes them on.
        deletions = self.removals.deletions
        for column, ids in self.removals.deletions.ids.items():
            distinctive = ids[are_distinctive(ids)]
            renamed = dict.fromkeys(self.columns.possible_successors(column, receiver), distinctive)
            renamed |= dict.fromkeys(self.columns.counterparts(column, receiver) - {column}, ids)
            deletions = deletions.merged(renamed)
        return deletions

    def _withdrawals_for(self, receiver: ModelColumns) -> Withdrawals:
        withdrawals = self.removals.withdrawals
        item = self.columns.item or ""
        if self.has_same_items or receiver.item in self.columns.counterparts(item, receiver):
            return withdrawals
        if receiver.item in self.columns.possible_successors(item, receiver):
            return withdrawals.selected(are_distinctive(withdrawals.identities))
        return Withdrawals()

    def for_event_log(self) -> Notice:
        """Return the notice for the readers of an event log, who get the stock of items from its records."""
        withdrawals = self.removals.withdrawals.without_stock()
        if self.columns.item is None:
            withdrawals = Withdrawals()
        removals = replace(self.removals, withdrawals=withdrawals)
        return Notice(self.columns, removals, has_same_items=False)

    def encode(self) -> bytes:
        deleted = sorted(self.removals.deletions.ids.items())
        fields: list[object] = [
            self.columns.encode(),
            self.has_same_items,
            [[column, ids.astype("<u8").tobytes()] for column, ids in deleted],
            encode_withdrawals(self.removals.withdrawals),
            encode_skip_history(self.removals.skips),
        ]
        return encode_record(FileKind.NOTICE, fields)

    @classmethod
    def decode(cls, data: bytes, name: str) -> Self:
        """Read the result of encode(). `name` is its file, for errors. Raises CorruptFileError or ForeignFileError."""
        fields = FieldReader(name, decode_record(FileKind.NOTICE, data, name), "notice")
        columns = ModelColumns.decode(fields.read_nested("columns"))
        has_same_items = fields.read_bool()
        ids = {column: _read_ids(entry) for column, entry in fields.read_named_entries("column", 2)}
        removals = Removals(
            NO_DELETIONS.merged(ids),
            decode_withdrawals(0, fields.read_nested("withdrawals")),
            decode_skip_history(0, fields.read_nested("skips")),
        )
        return cls(columns, removals, has_same_items)


def _read_ids(fields: FieldReader) -> U64:
    data = fields.read_bytes()
    if len(data) % _BYTES_PER_ID:
        raise fields.corruption_error("does not hold whole IDs")
    return np.frombuffer(data, "<u8")
