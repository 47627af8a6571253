"""Metrics per value of a slot or column, for the most frequent values."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.columns.arrow import (
    ListColumn,
    as_lists,
    is_list,
    to_simplest_type,
    to_string_list,
)
from trilith.model.columns.values import as_strings
from trilith.model.fids import text_identities
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.number_sums import NumberSums
from trilith.worker.metrics.sums import ScoreSums

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.ingest.arrow import ArrowArray
    from trilith.worker.metrics.summary import MetricSummary

    # One value per example: an Arrow column, or numbers, or strings.
    GroupKeys = ArrowArray | npt.NDArray[Any] | Sequence[str | int]

OTHER = "(other)"
NONE = "(none)"


class GroupedSums:
    """Sums for the `capacity` most frequent values of a column. Other values go to OTHER, and null to NONE.

    The groups always add up to all examples. Twice `capacity` values are tracked. On overflow, the rarer half
    moves to OTHER and the most frequent new values replace it. A value that becomes frequent late is
    therefore found, but its earlier examples stay in OTHER.
    """

    def __init__(self, capacity: int, n_bins: int | None) -> None:
        """Create empty groups. `n_bins` is the size of the score histograms, or None for numeric labels."""
        self.capacity = capacity
        # Each tracked value's row in `_sums`. The rows are 1, 2, 3, ... in the order of the keys, and row 0 is OTHER.
        self._rows: dict[str, int] = {}
        self._n_bins = n_bins
        self._sums = self._new_sums(2 * capacity + 1)

    def _new_sums(self, n_rows: int) -> Any:
        return NumberSums(n_rows) if self._n_bins is None else ScoreSums(n_rows, self._n_bins)

    def update(
        self,
        names: list[str],
        codes: I64,
        logits: F64,
        labels: Bool | F64,
        weights: I64 | None = None,
    ) -> None:
        """Add examples, where example i has the value names[codes[i]]. See ScoreSums.add."""
        counts = np.bincount(codes, minlength=len(names))
        present = np.flatnonzero(counts)
        rows = np.zeros(len(names), np.int64)
        rows[present] = self._assign_group_rows([names[i] for i in present], counts[present])
        self._sums.add(logits, labels, rows[codes], weights)

    def summaries(self) -> dict[str, MetricSummary]:
        """Return the metrics by value, most frequent first and OTHER last."""
        names = self._groups_by_count()
        summaries = {name: self._sums.summary(self._rows[name]) for name in names[: self.capacity]}

        # Report the tracked values beyond `capacity` as part of OTHER.
        rare_rows = [self._rows[name] for name in names[self.capacity :]]
        other_rows = np.array([*rare_rows, 0], np.int64)
        other = self._new_sums(1)
        other.add_rows(self._sums, other_rows, np.zeros_like(other_rows))
        if other.examples[0]:
            summaries[OTHER] = other.summary()
        return summaries

    def merge(self, other: GroupedSums) -> None:
        names = other._groups_by_count()
        counts = np.array([other._sums.examples[other._rows[name]] for name in names], np.int64)
        into = self._assign_group_rows(names, counts)
        rows = np.array([other._rows[name] for name in names], np.int64)
        # The appended zeros add OTHER to OTHER.
        self._sums.add_rows(other._sums, np.append(rows, 0), np.append(into, 0))

    def to_dict(self) -> dict[str, Any]:
        # Rows are allocated in order, so the names are in row order.
        return {"values": [*self._rows], "sums": self._sums.to_dict(len(self._rows) + 1)}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the result of to_dict into this empty object. Raises MetricsError."""
        values = [str(name) for name in state["values"]]
        if len(values) > 2 * self.capacity:
            raise MetricsError(
                "the saved metrics have more groups than group_capacity allows; use the original settings"
            )
        self._sums.load(state["sums"])
        self._rows = {name: row for row, name in enumerate(values, start=1)}

    def _assign_group_rows(self, names: list[str], counts: I64) -> I64:
        """Return each group's row in the metric sums. New groups get a new row, or row 0 if none is free."""
        new = [i for i, name in enumerate(names) if name not in self._rows]
        if len(self._rows) + len(new) > 2 * self.capacity:
            self._keep_groups(self._groups_by_count()[: self.capacity])
            # Some of `names` may just have lost their rows.
            new = [i for i, name in enumerate(names) if name not in self._rows]

        # The most frequent new values get the free rows.
        new.sort(key=lambda i: (-int(counts[i]), names[i]))
        free_rows = 2 * self.capacity - len(self._rows)
        for i in new[:free_rows]:
            self._rows[names[i]] = len(self._rows) + 1
        return np.array([self._rows.get(name, 0) for name in names], np.int64)

    def forget(self, identities: U64) -> None:
        """Move the groups of deleted IDs to OTHER."""
        is_deleted = np.isin(text_identities([*self._rows]).view(np.uint64), identities)
        self._keep_groups([name for name, row in self._rows.items() if not is_deleted[row - 1]])

    def _keep_groups(self, kept: list[str]) -> None:
        """Move all other groups to OTHER, and give the kept ones the rows from 1 on."""
        names = {*kept}
        gone = [name for name in self._groups_by_count() if name not in names]
        rows = np.array([self._rows[name] for name in gone], np.int64)
        self._sums.add_rows(self._sums, rows, np.zeros_like(rows))

        self._sums.compact_rows(np.array([0, *(self._rows[name] for name in kept)], np.int64))
        self._rows = {name: row for row, name in enumerate(kept, start=1)}

    def _groups_by_count(self) -> list[str]:
        return sorted(self._rows, key=lambda name: (-self._sums.examples[self._rows[name]], name))


def encode_group_keys(keys: GroupKeys) -> tuple[list[str], I64]:
    """Return the distinct values as strings, and each example's index into them as int64[n].

    Strings are canonical (model.columns.canonical), so a value has one name in all file formats. A list becomes one
    joined value, so that an odd record cannot stop the stream.
    """
    if isinstance(keys, pa.Array):
        column = to_simplest_type(keys)
        if is_list(column.type):
            lists = as_lists(column)
            whole = ListColumn(lists.offsets, as_strings(lists.values)[0]).column
            joined: Any = pc.binary_join(whole, "|")
            column = joined
        elif pa.types.is_nested(column.type):
            column = as_strings(column)[0]

        encoded: Any = column.dictionary_encode()
        names = [
            NONE if name is None else name
            for name in to_string_list(as_strings(encoded.dictionary)[0])
        ]
        # A null gets the index of the NONE that is appended to the names.
        codes = encoded.indices.fill_null(len(names)).to_numpy(zero_copy_only=False)
        return [*names, NONE], codes.astype(np.int64)

    values, inverse = np.unique(np.asarray(keys), return_inverse=True)
    return [str(value) for value in values], inverse.astype(np.int64)
