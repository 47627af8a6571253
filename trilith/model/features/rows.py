"""Typed access to raw columns during feature extraction, with the reasons for rejected rows."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow.types as pt

from trilith.base.reasons import Reason, ReasonCode, reason_code
from trilith.model.columns.arrow import as_lists, is_list, take_rows
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.columns.numbers import parse_numbers
from trilith.model.columns.packed import packed_statistic_names
from trilith.model.columns.values import python_value, to_identifiers
from trilith.model.errors import FeatureError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    import pyarrow as pa

    from trilith.base.arrays import I64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.columns.numbers import NumericColumn

# Problems that several kinds of columns share.
MISSING = Reason("is missing", ReasonCode.MISSING)
NOT_A_NUMBER = Reason("is not a number", ReasonCode.NOT_A_NUMBER)
NOT_TEXT = Reason(
    "is bytes that are not UTF-8, an object, or a date beyond the year 9999", ReasonCode.NOT_TEXT
)
_SEVERAL = Reason("holds several values where one is needed", ReasonCode.SEVERAL_VALUES)


class Rejection(NamedTuple):
    """The reason a row was rejected: the feature, the offending column, the fault of its value, and any advice."""

    feature: str
    column: str
    fault: str
    advice: str = ""

    @property
    def problem(self) -> str:
        """The fault, followed by the advice."""
        return f"{self.fault}; {self.advice}" if self.advice else self.fault

    @property
    def reason(self) -> str:
        """The whole Reason, with its code. It omits the value, so that equal reasons can be counted."""
        subject = _SUBJECTS.get(self.feature, f"feature {self.feature!r}:")
        column = "the packed column" if packed_statistic_names(self.column) else repr(self.column)
        return Reason(f"{subject} {column} {self.problem}", self._code())

    @property
    def is_missing(self) -> bool:
        """Whether the row was rejected for a missing value."""
        return reason_code(self.fault) is ReasonCode.MISSING

    def _code(self) -> ReasonCode:
        """Return the fault's code, unless the remedy depends on the column's role in the job."""
        code = reason_code(self.fault)
        match self.feature:
            case "check":
                return ReasonCode.FAILED_CHECK
            case "event_time":
                return ReasonCode.NO_TIME if self.is_missing else ReasonCode.INVALID_TIME
            case "label" if code not in _LABEL_CODES:
                return ReasonCode.NO_LABEL if self.is_missing else ReasonCode.INVALID_LABEL
        return code


class InputRows:
    """Raw input rows for feature extraction. Also collects the reason for each rejected row.

    columns, event_ts_us: The raw record batch and its event times (int64[n]).
    missing: The strings that mean a missing value.
    shared: One row of additional columns that applies to all rows, such as a request's user.
    """

    def __init__(
        self,
        columns: pa.RecordBatch,
        event_ts_us: I64,
        missing: MissingStrings = USUAL_MISSING,
        shared: pa.RecordBatch | None = None,
    ) -> None:
        self.size = columns.num_rows
        self.event_ts_us = event_ts_us
        self.missing = missing
        self.rejections: dict[int, Rejection] = {}
        # The encoding of each binary label column (model.labeling.labels), and the warnings about labels.
        self.encodings: Mapping[str, str] = {}
        self.notes: set[str] = set()
        self._columns = columns
        self._shared = shared
        self._shared_columns = (
            frozenset[str]() if shared is None else frozenset(shared.schema.names)
        )
        self._index = {name: i for i, name in enumerate(columns.schema.names)}
        self._numbers: dict[str, NumericColumn] = {}

    def isolated_view(self) -> InputRows:
        """Return a view of the same rows. Rejecting a row in the view does not reject it here."""
        other = InputRows(self._columns, self.event_ts_us, self.missing, self._shared)
        other._numbers = self._numbers
        other.notes = self.notes
        other.encodings = self.encodings
        return other

    @property
    def names(self) -> Iterable[str]:
        """The names of the columns, except the shared ones."""
        return self._index

    def __contains__(self, column: str) -> bool:
        return column in self._index

    def column(self, feature: str, name: str) -> Column:
        """Return a raw column. Raises FeatureError if it does not exist."""
        index = self._index.get(name)
        if index is None and self._shared is not None and name in self._shared_columns:
            return take_rows(self._shared.column(name), np.zeros(self.size, np.int64))
        if index is None:
            names = ", ".join(self._index) or "no columns"
            raise FeatureError(feature, f"column {name!r} is missing; the data has {names}")
        return self._columns.column(index)

    def optional_column(self, feature: str, name: str) -> Column | None:
        """Return a column with one value per row, or None if the column is absent or has the null type."""
        return self.scalar_column(feature, name) if self.has_typed_column(name) else None

    def has_typed_column(self, name: str) -> bool:
        """Return whether the column exists and has a type other than null."""
        is_there = name in self or name in self._shared_columns
        return is_there and not pt.is_null(self.column(name, name).type)

    def scalar_column(self, feature: str, name: str) -> Column:
        """Return a column with one value per row, unwrapping one-element lists and rejecting longer ones.

        Raises FeatureError if the column does not exist.
        """
        column = self.column(feature, name)
        if not is_list(column.type):
            return column
        lists = as_lists(column)
        lengths = np.diff(lists.offsets)
        if (lengths > 1).any():
            fault, advice = _list_column_problem(name, lists.values)
            self.reject(lengths > 1, feature, name, fault, advice)
        return take_rows(lists.values, np.where(lengths == 1, lists.offsets[:-1], -1))

    def id_column(self, feature: str, name: str) -> Column:
        """Return a column as integers or strings for ID hashing, and reject rows with invalid values."""
        column, failed = to_identifiers(self.scalar_column(feature, name))
        if failed is not None:
            self.reject(failed, feature, name, NOT_TEXT)
        return column

    def numeric_column(self, feature: str, name: str) -> NumericColumn:
        """Return a single-valued column as float64."""
        numbers = self._numbers.get(name)
        if numbers is None:
            numbers = self._numbers[name] = parse_numbers(
                self.scalar_column(feature, name), self.missing
            )
        return numbers

    def reject(self, bad: Bool, feature: str, column: str, fault: str, advice: str = "") -> None:
        """Reject the rows in `bad` (bool[n]) because of a column's value. A row keeps its first reason.

        fault: A description that omits the value itself, because reasons are counted. Pass a Reason to give it a code.
        advice: Advice that callers may drop if it does not apply to them.
        """
        rows = np.flatnonzero(bad).tolist()
        if not rows:
            return
        rejection = Rejection(feature, column, fault, advice)
        for row in rows:
            self.rejections.setdefault(row, rejection)


def _list_column_problem(name: str, values: Column) -> tuple[str, str]:
    """Return the fault of a list column and advice, which is more specific if the column looks like a map."""
    holds_json_objects = pt.is_string(values.type) and str(python_value(values[0])).startswith("{")
    if pt.is_struct(values.type) or holds_json_objects:
        advice = f"name a key or member of theirs, as {name}.NAME"
        return "holds several objects where one value is needed", advice

    advice = "a multi_valued feature takes them"
    outer, value_suffix, _ = name.rpartition(".value")
    if value_suffix:
        advice += f"; of a list of key and value name the key, as {outer}.KEY"
    return _SEVERAL, advice


_LABEL_CODES = {
    ReasonCode.INVALID_CLICK,
    ReasonCode.LARGE_LABEL,
    ReasonCode.NEGATIVE_LABEL,
    ReasonCode.NO_LABEL,
}
_SUBJECTS = {
    "label": "label",
    "weight": "weight",
    "event_time": "event time",
    "explode": "explode:",
    "check": "check:",
    "computed": "computed:",
    "statistics": "statistics:",
    "selection": "selection:",
}
