"""Metrics per value of a slot or column, for the most frequent values."""

from __future__ import annotations

import re
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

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
from trilith.worker.kernels.frequent import track_frequent_values
from trilith.worker.metrics.number_sums import NumberSums
from trilith.worker.metrics.sums import ScoreSums, pack_counts, unpack_counts

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F64, I64, U64, Bool
    from trilith.ingest.arrow import ArrowArray
    from trilith.worker.metrics.summary import MetricSummary

    # One value per example: an Arrow column, or numbers, or strings.
    type GroupKeys = ArrowArray | npt.NDArray[Any] | Sequence[str | int] | EncodedKeys

OTHER = "(other)"
NONE = "(none)"
# A longer value is shortened to its start and its identity, which keeps it distinct and lets a deletion find it.
_LONGEST_NAME = 100
_KEPT_CHARACTERS = 80
_SHORTENED = re.compile(rf".{{{_KEPT_CHARACTERS}}}\.\.\.#([0-9a-f]{{12}})", re.DOTALL)


class EncodedKeys(NamedTuple):
    """A column in which example i has the value names[codes[i]]."""

    names: list[str]
    codes: I64

    def select(self, is_selected: Bool) -> EncodedKeys:
        return EncodedKeys(self.names, self.codes[is_selected])


class GroupedSums:
    """Sums for the `capacity` most frequent values of a column. Other values go to OTHER, and null to NONE.

    The groups always add up to all examples. Up to twice `capacity` values are tracked, so a column with no more
    values than that is exact. Beyond that, each value has a *credit* (Misra and Gries 1982), which is its number of
    examples minus a deduction at each overflow. The values with the most examples and those with the most credit keep
    their rows. Of n examples, at most n / (capacity + 1) of any one value therefore count in OTHER, whatever their
    order, and also after a merge (Agarwal et al. 2012).
    """

    def __init__(self, capacity: int, n_bins: int | None) -> None:
        """Create empty groups. `n_bins` is the size of the score histograms, or None for numeric labels."""
        self.capacity = capacity
        self._n_bins = n_bins
        # The value and the credit of each row of `_sums`, which may have spare rows. Row 0 is OTHER.
        self._names = [OTHER]
        self._credits: I64 = np.zeros(1, np.int64)
        self._sums = self._new_sums(1)
        self._rows = {OTHER: 0}

    def _new_sums(self, n_rows: int) -> Any:
        return NumberSums(n_rows) if self._n_bins is None else ScoreSums(n_rows, self._n_bins)

    def update(
        self, keys: EncodedKeys, logits: F64, labels: Bool | F64, weights: I64 | None = None
    ) -> None:
        """Add examples. The result does not depend on their batching. See ScoreSums.add for the arrays."""
        rows = self._track(keys)
        self._sums.add(logits, labels, rows, weights)

    def summaries(self) -> dict[str, MetricSummary]:
        """Return the metrics by value, most frequent first and OTHER last."""
        examples = self._sums.examples
        rows = sorted(
            range(1, len(self._names)), key=lambda row: (-examples[row], self._names[row])
        )
        summaries = {self._names[row]: self._sums.summary(row) for row in rows[: self.capacity]}

        # Report the tracked values beyond `capacity` as part of OTHER.
        other_rows = np.array([*rows[self.capacity :], 0], np.int64)
        other = self._new_sums(1)
        other.add_rows(self._sums, other_rows, np.zeros_like(other_rows))
        if other.examples[0]:
            summaries[OTHER] = other.summary()
        return summaries

    def merge(self, other: GroupedSums) -> None:
        into = self._merge_credits(other._names, other._credits)
        self._sums.add_rows(other._sums, np.arange(len(into)), into)

    def to_dict(self) -> dict[str, Any]:
        state = {"values": self._names[1:], "sums": self._sums.to_dict(len(self._names))}
        if (self._credits != self._examples())[1:].any():
            state["credits"] = pack_counts(self._credits[1:])
        return state

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the result of to_dict into this empty object. Raises MetricsError."""
        values = _shorten_names([str(name) for name in state["values"]])
        if len(values) > 2 * self.capacity:
            raise MetricsError(
                "the saved metrics have more groups than group_capacity allows; use the original settings"
            )
        self._set_names([OTHER, *values])
        self._sums = self._new_sums(len(self._names))
        self._sums.load(state["sums"])
        self._credits = self._examples().copy()
        if "credits" in state:
            self._credits[1:] = unpack_counts(state["credits"])

    def forget(self, identities: U64) -> bool:
        """Move the groups of deleted IDs to OTHER, and return whether there were any."""
        is_kept = ~np.isin(_name_identities(self._names), identities)
        is_kept[0] = True
        if is_kept.all():
            return False

        self._pool_rows(np.flatnonzero(~is_kept))
        self._keep_rows(np.flatnonzero(is_kept))
        return True

    def _track(self, keys: EncodedKeys) -> I64:
        """Credit the examples' values one by one, and return each example's row, which is 0 for OTHER."""
        # A tracked value is numbered by its row. The new values follow the last possible row.
        row_count = 2 * self.capacity + 1
        new: dict[str, int] = {}
        numbers = [
            self._rows[name] if name in self._rows else row_count + new.setdefault(name, len(new))
            for name in keys.names
        ]
        values: I64 = np.array(numbers, np.int64)[keys.codes]
        if values.max(initial=0) < row_count:  # the usual case
            np.add.at(self._credits, values, 1)
            return values

        used = len(self._names)
        credit = np.pad(self._credits, (0, row_count - used))
        examples = np.pad(self._examples(), (0, row_count - used))
        holder = np.arange(row_count)
        row_of = np.append(holder, np.full(len(new), -1))
        since = np.full(row_count, -1)
        now_used = track_frequent_values(values, used, credit, examples, row_of, holder, since)

        self._pool_rows(np.flatnonzero(since[:used] >= 0))
        new_names = [*new]
        self._set_names(
            [
                self._names[value] if value < row_count else new_names[value - row_count]
                for value in holder[:now_used].tolist()
            ]
        )
        self._grow()
        self._credits = credit[:now_used]

        # An example belongs to OTHER if its value has no row, or got its present row only later.
        rows: I64 = row_of[values]
        is_other = (rows < 0) | (np.arange(len(rows)) < since[rows])
        rows[is_other] = 0
        return rows

    def _merge_credits(self, names: list[str], credit: I64) -> I64:
        """Add the credits of distinct values, and return their rows. A value that gets no row of its own has row 0."""
        rows = np.array([self._rows.get(name, -1) for name in names], np.int64)
        new = np.flatnonzero(rows < 0)
        new = new[np.argsort(-credit[new], kind="stable")]

        free = 2 * self.capacity + 1 - len(self._names)
        admitted = new[:free]
        rows[admitted] = len(self._names) + np.arange(len(admitted))
        rows[new[free:]] = 0
        self._set_names([*self._names, *(names[index] for index in admitted)])
        self._grow()
        np.add.at(self._credits, rows, credit)

        # At most `capacity` of the values without a row can win one, and the next one sets the deduction.
        waiting = new[free : free + self.capacity + 1]
        if len(waiting):
            evicted = self._replace_rare_values(
                [names[index] for index in waiting], credit[waiting]
            )
            rows[np.isin(rows, evicted)] = 0
            rows[waiting[: len(evicted)]] = evicted
        return rows

    def _replace_rare_values(self, names: list[str], counts: I64) -> I64:
        """Deduct from all credits, and give rows to the first of these new values, which have descending counts.

        Return the rows of the new values that have credit left. The earlier sums of these rows are now in OTHER.
        """
        all_credits = np.concatenate([self._credits[1:], counts])
        # After this deduction, at most `capacity` values have credit.
        deduction = np.sort(all_credits)[-self.capacity - 1]
        self._credits = np.maximum(self._credits - deduction, 0)
        admitted = int(np.count_nonzero(counts > deduction))

        # Evict the smallest groups without credit. There are enough of them outside the `capacity` largest groups.
        order = np.lexsort((self._examples()[1:], self._credits[1:] > 0))
        evicted: I64 = order[:admitted] + 1
        if admitted:
            self._pool_rows(evicted)
            self._credits[evicted] = counts[:admitted] - deduction
            for row, name in zip(evicted.tolist(), names, strict=False):
                self._names[row] = name
            self._set_names(self._names)
        return evicted

    def _grow(self) -> None:
        """Give every name a credit and a row of sums."""
        used = len(self._credits)
        needed = len(self._names)
        if needed > len(self._sums.examples):
            sums = self._new_sums(min(max(needed, 2 * used), 2 * self.capacity + 1))
            sums.add_rows(self._sums, np.arange(used), np.arange(used))
            self._sums = sums
        if needed > used:
            self._credits = np.append(self._credits, np.zeros(needed - used, np.int64))

    def _pool_rows(self, rows: I64) -> None:
        """Move the sums of these rows to OTHER."""
        self._sums.add_rows(self._sums, rows, np.zeros_like(rows))
        self._sums.clear_rows(rows)

    def _keep_rows(self, rows: I64) -> None:
        """Keep only these rows, in this order."""
        self._sums.compact_rows(rows)
        self._credits = self._credits[rows]
        self._set_names([self._names[row] for row in rows])

    def _set_names(self, names: list[str]) -> None:
        self._names = names
        self._rows = {name: row for row, name in enumerate(names)}

    def _examples(self) -> I64:
        examples: I64 = self._sums.examples[: len(self._names)]
        return examples


def _shorten_names(names: list[str]) -> list[str]:
    if max(map(len, names), default=0) <= _LONGEST_NAME:
        return names
    identities = text_identities(names).tolist()
    return [
        name if len(name) <= _LONGEST_NAME else f"{name[:_KEPT_CHARACTERS]}...#{identity:012x}"
        for name, identity in zip(names, identities, strict=True)
    ]


def _name_identities(names: list[str]) -> U64:
    """Return the identity of the value that each name stands for."""
    identities = text_identities(names).astype(np.uint64)
    for index, name in enumerate(names):
        if shortened := _SHORTENED.fullmatch(name):
            identities[index] = int(shortened[1], 16)
    return identities


def concatenate_groups(batches: Sequence[Mapping[str, EncodedKeys]]) -> dict[str, EncodedKeys]:
    """Join the columns of one or more batches."""
    joined = {}
    for column in batches[0]:
        indices: dict[str, int] = {}
        parts = []
        for names, codes in (batch[column] for batch in batches):
            recoded = [indices.setdefault(name, len(indices)) for name in names]
            parts.append(np.array(recoded, np.int64)[codes])
        joined[column] = EncodedKeys([*indices], np.concatenate(parts))
    return joined


def encode_groups(batches: Sequence[Mapping[str, ArrowArray]]) -> dict[str, EncodedKeys]:
    """Join and encode the columns of one or more batches. That is faster than encoding each batch."""
    encoded: dict[str, EncodedKeys] = {}
    for column in batches[0]:
        arrays = [to_simplest_type(batch[column]) for batch in batches]
        runs = _concatenate_runs(arrays)
        encoded |= concatenate_groups([{column: encode_group_keys(run)} for run in runs])
    return encoded


def _concatenate_runs(arrays: Sequence[ArrowArray]) -> list[ArrowArray]:
    """Concatenate consecutive arrays of the same flat type. A column's type can change between batches."""
    runs: list[ArrowArray] = []
    for kind, run in groupby(arrays, key=attrgetter("type")):
        if pa.types.is_nested(kind):
            # Lists and structs can contain dictionaries, which Arrow cannot always combine.
            runs.extend(run)
        else:
            runs.append(pa.concat_arrays([*run]))
    return runs


def encode_group_keys(keys: GroupKeys) -> EncodedKeys:
    """Return the distinct values as strings of bounded length, and each example's index into them.

    Strings are canonical (model.columns.canonical), so a value has one name in all file formats. A list becomes one
    joined value, so that an odd record cannot stop the stream.
    """
    if isinstance(keys, EncodedKeys):
        return keys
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
        return EncodedKeys([*_shorten_names(names), NONE], codes.astype(np.int64))

    values, inverse = np.unique(np.asarray(keys), return_inverse=True)
    return EncodedKeys(_shorten_names([str(value) for value in values]), inverse.astype(np.int64))
