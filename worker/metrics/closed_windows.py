"""Metric sums of finished time windows, stored by column so that the coordinator can merge them quickly.

The columns of binary labels are the fields of SettledSums. Its weights are fixed-point integers, in which an unweighted
example weighs WEIGHT_ONE, a power of two.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.worker.metrics.number_sums import SettledNumbers
from trilith.worker.metrics.sums import WEIGHT_ONE, SettledSums

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F64, I64

    Columns = dict[str, npt.NDArray[Any]]

# These columns are floats, with NaN for an unknown value. The other columns of binary labels are integers.
_MAYBE_UNKNOWN = ("auc", "auc_error")
# Windows are saved in a narrow format, unless they are weighted or a sum exceeds an int64. The narrow format leaves out
# each of these weights, because it follows from the corresponding count.
_COUNT_OF = {"weight": "examples", "positive_weight": "positives"}
# The other, wide format saves these columns as float64.
_WIDE = ("losses", "predictions", *_COUNT_OF)
_INT64_END = 1 << 63
# An unweighted window below this weight has fewer than 2^26 examples. A product of two such counts is below 2^52, so it
# is exact in a float64. The same holds for their weights, because a factor of WEIGHT_ONE changes only the exponent.
_EXACT_WEIGHT = WEIGHT_ONE << 26


@dataclass(frozen=True, slots=True)
class ClosedWindows:
    """The metric sums of finished time windows, as immutable arrays with one entry per window.

    of_numbers: Whether the labels are numeric. The fields are then those of SettledNumbers, and not of SettledSums.
    numbers: The window numbers (event time // window length), as ascending int64[n].
    columns: The n values of each field. An unknown AUC is NaN. Integers that exceed an int64 are Python objects.
    """

    of_numbers: bool
    numbers: I64
    columns: Columns

    @classmethod
    def from_windows(cls, windows: Mapping[int, Any], *, of_numbers: bool) -> ClosedWindows:
        """Create an instance from a mapping of time window numbers to their metric sums."""
        numbers = sorted(windows)
        columns: Columns = {}
        for place, name in enumerate((SettledNumbers if of_numbers else SettledSums)._fields):
            values = [windows[number][place] for number in numbers]
            is_float = of_numbers or name in _MAYBE_UNKNOWN
            columns[name] = np.array(values, np.float64) if is_float else _to_integer_array(values)
        return cls(of_numbers, np.array(numbers, np.int64), columns)

    @classmethod
    @cache
    def empty(cls, *, of_numbers: bool) -> ClosedWindows:
        return cls.from_windows({}, of_numbers=of_numbers)

    def __len__(self) -> int:
        return len(self.numbers)

    def __contains__(self, number: int) -> bool:
        index = int(self.numbers.searchsorted(number))
        return index < len(self) and self.numbers[index] == number

    def sums(self, first: int = 0) -> dict[int, Any]:
        """Return the sums by window number, starting at index `first`. A negative index counts from the end."""
        columns = {name: values[first:].tolist() for name, values in self.columns.items()}
        if not self.of_numbers:
            for name in _MAYBE_UNKNOWN:
                columns[name] = [None if math.isnan(value) else value for value in columns[name]]
        kind = SettledNumbers if self.of_numbers else SettledSums
        return dict(
            zip(
                self.numbers[first:].tolist(),
                map(kind, *columns.values(), strict=True),
                strict=True,
            )
        )

    def newer_than(self, number: int) -> ClosedWindows:
        """Return the windows whose number is above `number`."""
        first = int(self.numbers.searchsorted(number, "right"))
        columns = {name: values[first:] for name, values in self.columns.items()}
        return ClosedWindows(self.of_numbers, self.numbers[first:], columns)

    def merged_with(self, other: ClosedWindows) -> ClosedWindows:
        """Return the union of both sets of windows, adding the sums of windows that occur in both."""
        if not len(self) or not len(other):
            return self if len(self) else other

        if other.numbers[0] > self.numbers[-1]:  # all of the other's windows are later
            numbers = np.concatenate([self.numbers, other.numbers])
            columns = {n: np.concatenate([v, other.columns[n]]) for n, v in self.columns.items()}
            return ClosedWindows(self.of_numbers, numbers, columns)

        numbers = sorted_union(self.numbers, other.numbers)
        left = self._reindex_columns(numbers)
        right = other._reindex_columns(numbers)
        if self.of_numbers:
            columns = {name: left[name] + right[name] for name in left}
        else:
            columns = _add_columns(left, right)
        return ClosedWindows(self.of_numbers, numbers, columns)

    def _reindex_columns(self, numbers: I64) -> Columns:
        """Return the columns for `numbers`, a superset of this object's windows. The added windows are empty."""
        if len(numbers) == len(self):
            return self.columns
        places = numbers.searchsorted(self.numbers)
        spread = {}
        for name, values in self.columns.items():
            empty = np.nan if name in _MAYBE_UNKNOWN else 0
            spread[name] = np.full(len(numbers), empty, values.dtype)
            spread[name][places] = values
        return spread

    def to_dict(self) -> dict[str, bytes]:
        """Serialize the windows. Binary labels use the narrow or the wide format (see _COUNT_OF)."""
        state = {"closed": self.numbers.astype("<i8").tobytes()}
        columns = self.columns
        if self.of_numbers:
            return {**state, "sums": np.stack([*columns.values()], 1).astype("<f8").tobytes()}

        is_wide = _is_weighted(columns) or _exceeds_int64(columns)

        for name, values in columns.items():
            if is_wide or name not in _COUNT_OF:
                is_float = name in _MAYBE_UNKNOWN or (is_wide and name in _WIDE)
                state[name] = values.astype("<f8" if is_float else "<i8").tobytes()
        return state

    @classmethod
    def load(cls, state: Mapping[str, Any], *, of_numbers: bool) -> ClosedWindows:
        """Restore the windows from to_dict() output. Raises an error such as ValueError if invalid."""
        numbers = np.frombuffer(state["closed"], "<i8")
        if not len(numbers):
            return cls.empty(of_numbers=of_numbers)

        columns: Columns
        if of_numbers:
            sums = np.frombuffer(state["sums"], "<f8").reshape(-1, len(SettledNumbers._fields))
            columns = dict(zip(SettledNumbers._fields, sums.T, strict=True))
        else:
            columns = _load_classification_columns(state)

        if any(len(values) != len(numbers) for values in columns.values()):
            raise ValueError(
                "the saved metrics are corrupt: their per-window arrays differ in length"
            )
        check_ascending(numbers)
        return cls(of_numbers, numbers, columns)


def _load_classification_columns(state: Mapping[str, Any]) -> Columns:
    is_wide = "weight" in state  # the narrow format leaves the weights out
    columns: Columns = {}
    for name in SettledSums._fields:
        if name in _MAYBE_UNKNOWN:
            columns[name] = np.frombuffer(state[name], "<f8")
        elif is_wide and name in _WIDE:
            columns[name] = _floats_to_integers(np.frombuffer(state[name], "<f8"))
        elif name in _COUNT_OF:
            # The count is loaded already, because SettledSums lists the counts before the weights.
            columns[name] = columns[_COUNT_OF[name]] * WEIGHT_ONE
        else:
            columns[name] = np.frombuffer(state[name], "<i8")
    return columns


def _exceeds_int64(columns: Columns) -> bool:
    unbounded = [columns[name] for name in _WIDE if columns[name].dtype == object]
    return any(values.max(initial=0) >= _INT64_END for values in unbounded)


def sorted_union(numbers: I64, others: I64) -> I64:
    """Return the distinct values of two strictly ascending arrays, in ascending order."""
    if np.array_equal(numbers, others):
        return numbers
    both = np.sort(np.concatenate([numbers, others]), kind="stable")
    distinct: I64 = both[np.append(True, both[1:] != both[:-1])]
    return distinct


def check_ascending(numbers: I64) -> None:
    """Raise ValueError unless the window numbers are strictly increasing."""
    if (numbers[1:] <= numbers[:-1]).any():
        raise ValueError("the saved metrics are corrupt: the windows are out of order")


def _add_columns(left: Columns, right: Columns) -> Columns:
    """Add the sums of the same windows.

    If one side has all of a window's examples, the window keeps that side's AUC and its error. Otherwise it gets a
    weighted mean of the two AUCs, whose error is unknown.
    """
    is_only_left = right["examples"] == 0
    is_only_right = left["examples"] == 0
    estimates: dict[str, F64 | float] = {"auc": _mean_auc(left, right), "auc_error": np.nan}

    merged: Columns = {}
    for name in left:
        if name in estimates:
            unless_only_left = np.where(is_only_right, right[name], estimates[name])
            merged[name] = np.where(is_only_left, left[name], unless_only_left)
        else:
            merged[name] = exact_sum(left[name], right[name])
    return merged


def _mean_auc(left: Columns, right: Columns) -> F64:
    """Return each window's mean AUC, weighted by the positive-negative pairs of each side, or NaN without pairs."""
    # Multiply as floats if that is exact, and otherwise as Python integers, which cannot overflow.
    is_exact = all(
        windows["weight"].max() < _EXACT_WEIGHT and not _is_weighted(windows)
        for windows in (left, right)
    )

    total: Any = 0.0
    all_pairs: Any = 0
    for windows in (left, right):
        is_known = ~np.isnan(windows["auc"])
        positive = np.where(is_known, windows["positive_weight"], 0)
        pairs = positive.astype(np.float64 if is_exact else object) * (windows["weight"] - positive)
        total = total + np.where(is_known, windows["auc"], 0.0) * pairs.astype(np.float64)
        all_pairs = all_pairs + pairs

    divisor = all_pairs.astype(np.float64)
    mean: F64 = np.divide(total, divisor, out=np.full(len(total), np.nan), where=divisor != 0)
    return mean


def _is_weighted(columns: Columns) -> bool:
    return any((columns[w] != columns[count] * WEIGHT_ONE).any() for w, count in _COUNT_OF.items())


def exact_sum(values: npt.NDArray[Any], others: npt.NDArray[Any]) -> npt.NDArray[Any]:
    """Add non-negative integers, switching to Python integers if a sum exceeds an int64."""
    total: npt.NDArray[Any] = values + others
    has_overflowed = total.min(initial=0) < 0  # such a sum wraps around to a negative number
    return values.astype(object) + others if has_overflowed else total


def _to_integer_array(values: Sequence[int]) -> npt.NDArray[Any]:
    return np.array(values, np.int64 if max(values, default=0) < _INT64_END else object)


def _floats_to_integers(values: F64) -> npt.NDArray[Any]:
    if np.abs(values).max(initial=0.0) < _INT64_END:
        return values.astype(np.int64)
    return _to_integer_array([int(value) for value in values.tolist()])
