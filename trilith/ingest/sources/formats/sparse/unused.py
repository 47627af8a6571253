"""Count and report the entries of libsvm and libffm lines that a job does not use."""

from __future__ import annotations

import logging
from functools import cache
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.formatting import list_names
from trilith.ingest.sources.formats.sparse.column_names import (
    FieldList,
    SelectedList,
    parse_columns,
)

if TYPE_CHECKING:
    from trilith.base.arrays import I64, Bool
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.formats.sparse.entries import Entries

logger = logging.getLogger(__name__)

# A warning names this many indices. Hashed indices never stop appearing, so the number of warnings is limited too.
_MOST_NAMED = 8
_MOST_WARNINGS = 3


class EntryUsage:
    """The entries that a job's columns use, and the warnings that it has already had."""

    def __init__(self, columns: frozenset[str]) -> None:
        self._columns = parse_columns(sorted(columns))
        self._reported: set[str] = set()
        self._warnings = 0
        self._has_reported_positions = False

    def count_unused(self, file: DataFile, entries: Entries) -> I64:
        """Return each line's number of nonzero entries that no column has, and warn about the unexpected ones."""
        columns = self._columns.values()
        is_unused = entries.is_set & ~entries.find_in_columns(columns)

        # An entry that a list excludes by name was left out on purpose.
        is_unexpected = is_unused.copy()
        for column in columns:
            if isinstance(column, SelectedList) and column.is_open:
                is_unexpected &= ~entries.find_selected(column.selection)

        if is_unexpected.any() and self._warnings < _MOST_WARNINGS:
            self._warn_of_unused(file, entries, is_unexpected)
        if not entries.has_fields and not self._has_reported_positions:
            self._warn_of_positions(file, entries)
        return np.bincount(entries.rows[is_unused], minlength=entries.size)

    def _warn_of_unused(self, file: DataFile, entries: Entries, is_unused: Bool) -> None:
        keys = sorted({*entries.key_texts.filter(is_unused).tolist()} - self._reported, key=int)
        if not keys:
            return
        self._reported.update(keys)
        self._warnings += 1

        singular, plural = ("field", "fields") if entries.has_fields else ("index", "indices")
        logger.warning(
            "the job ignores the %s %s in %s; to learn every entry, write a new job with `trilith init`",
            singular if len(keys) == 1 else plural,
            list_names(keys, _MOST_NAMED),
            file,
        )

    def _warn_of_positions(self, file: DataFile, entries: Entries) -> None:
        """Warn if the job reads positions, and lines of different lengths show that entries may have moved."""
        names = [
            name
            for name, column in self._columns.items()
            if isinstance(column, FieldList) and column.field is not None
        ]
        if not names or len(np.unique(np.bincount(entries.rows, minlength=entries.size))) <= 1:
            return
        self._has_reported_positions = True
        logger.warning(
            "%s reads a position in the line, but the lines of %s differ in length, so entries may reach the "
            "wrong feature; write a new job with `trilith init`, which reads ranges of indices",
            names[0],
            file,
        )


@cache
def entry_usage(path: str, columns: frozenset[str]) -> EntryUsage:
    """Return the one EntryUsage of a source's path and a job's columns, because a run opens its source several times."""
    del path
    return EntryUsage(columns)
