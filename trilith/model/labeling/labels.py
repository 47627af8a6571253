"""Extract binary or numeric labels from a column."""

from __future__ import annotations

import operator
import re
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.base.reasons import Reason, ReasonCode
from trilith.model.columns.arrow import to_simplest_type, trim_and_nullify_blanks
from trilith.model.columns.values import as_strings
from trilith.model.errors import FeatureError
from trilith.model.features.rows import MISSING, InputRows
from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.model.labeling.target import Target
from trilith.model.loss import LOGISTIC

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, F64, Bool
    from trilith.model.columns.arrow import Column
    from trilith.model.loss import Loss

_NUMBER = r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_RULE = re.compile(r"\s*(>=|<=|==|!=|>|<|in\b|not\s+in\b)\s*(.*?)\s*", re.DOTALL)
_LIST = re.compile(r"\[(.*)\]", re.DOTALL)
# One value, either quoted or running up to the next comma.
_VALUE = re.compile(r"""\s*(?:"([^"]*)"|'([^']*)'|([^,"'\[\]]*?))\s*(?:,|$)""")
_COMPARE: Mapping[str, Callable[[Any, Any], Any]] = MappingProxyType(
    {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}
)
_FEATURE = "label"
# The ways to write a binary label, as NEGATIVE/POSITIVE. False and true are the numbers 0 and 1.
USUAL_ENCODING = "0/1"
FROM_ONE = "1/2"
_WORDS = ("no/yes", "n/y", "f/t")
# The standard encodings, each with the negative value of the other one.
STANDARD = MappingProxyType({USUAL_ENCODING: "-1", "-1/1": "0"})
# Ratings and counts also have 1 and 2, so any other encoding must fit this share of the values.
_LEAST_FITTING = 0.98
_NOT_BINARY = "is not 0 and 1, -1 and 1, or true and false"
_AS_NUMBER = "set positive_if to the positive values, or loss to squared to predict the number"
_HOW = (
    'use >=, <=, > or < with a number (">= 4"), == or != with a value ("== purchase"), or "in" or "not '
    'in" with a list ("in [cart, purchase]")'
)


class _Rule(NamedTuple):
    """A parsed positive_if rule. `sign` is a key of _COMPARE, "in" (also for ==) or "not in" (also for !=)."""

    sign: str
    values: tuple[str, ...]

    @property
    def is_numeric(self) -> bool:
        """Whether values are compared numerically, which is the case if all of the rule's values are numbers."""
        return all(re.fullmatch(_NUMBER, value) for value in self.values)


@dataclass(frozen=True, slots=True)
class LabelSpec(Target):
    """The label column, and the rule that decides which of its values are positive.

    positive_if: A numeric comparison such as ">= 4", or "== purchase", "!= view", "in [cart, purchase]" or
        "not in [...]". Values are compared like IDs, so "12" equals 12. Quote values with commas or outer
        spaces; "" matches a missing value. If None, the labels must be in the column's encoding
        (InputRows.encodings), or numbers for a regression loss. Without one, -1 is read like 0, with a warning.
    Raises FeatureError if the rule is malformed or is combined with a regression loss.
    """

    column: str
    positive_if: str | None = None
    loss: Loss = LOGISTIC

    def __post_init__(self) -> None:
        if self.positive_if is None:
            return
        if self.loss.of_numbers:
            raise FeatureError(
                _FEATURE,
                f"positive_if produces binary labels, but {self.loss.name} loss needs numeric labels; "
                "remove positive_if or change the loss",
            )
        _parse_rule(self.positive_if)

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    def extract(self, rows: InputRows) -> F32:
        """Return the labels as float32[n]. Rows without a valid label are rejected and get 0.

        Raises FeatureError if the column is missing.
        """
        if self.loss.of_numbers:
            return self._numeric_labels(rows)
        if self.positive_if is None:
            return self._labels_by_encoding(rows)
        rule = _parse_rule(self.positive_if)
        if not rule.is_numeric:
            return self._labels_by_membership(rows, rule)

        numbers = rows.numeric_column(_FEATURE, self.column)
        bad = ~np.isfinite(numbers.values)
        if bad.any():
            rows.reject(numbers.missing_mask, _FEATURE, self.column, MISSING)
            rows.reject(bad, _FEATURE, self.column, "is not a finite number")

        values = rows.missing.round(numbers.values)
        thresholds = rows.missing.round([float(value) for value in rule.values])
        positive: Bool
        if rule.sign in _COMPARE:
            positive = _COMPARE[rule.sign](values, thresholds[0])
        else:
            positive = np.isin(values, thresholds, invert=rule.sign == "not in")
        return (positive & ~bad).astype(np.float32)

    def _labels_by_membership(self, rows: InputRows, rule: _Rule) -> F32:
        """Return 1 for the rows whose value satisfies an "in" or "not in" rule, and 0 for the others."""
        column = to_simplest_type(rows.id_column(_FEATURE, self.column))
        slot = np.uint64(0)
        if pt.is_string(column.type):
            column = trim_and_nullify_blanks(column)

        ids = column_fids(slot, column, rows.missing)
        wanted = column_fids(slot, pa.array(rule.values, pa.string()), rows.missing)
        positive = np.isin(ids, wanted, invert=rule.sign == "not in")

        missing = np.uint64(MISSING_IDENTITY)
        if missing not in wanted:  # a rule that lists "" accepts missing values
            absent = ids == missing
            rows.reject(absent, _FEATURE, self.column, MISSING)
            positive &= ~absent
        return positive.astype(np.float32)

    def _numeric_labels(self, rows: InputRows) -> F32:
        numbers = rows.numeric_column(_FEATURE, self.column)
        values = numbers.values
        largest = self.loss.largest_label
        good = np.abs(values) <= largest
        if self.loss.is_of_amounts:
            good &= values >= 0

        if not good.all():
            rows.reject(numbers.missing_mask, _FEATURE, self.column, MISSING)
            rows.reject(~np.isfinite(values), _FEATURE, self.column, "is not a finite number")
            too_large = Reason(f"is beyond {largest:g}", ReasonCode.LARGE_LABEL)
            rows.reject(np.abs(values) > largest, _FEATURE, self.column, too_large)
            negative = Reason(
                f"is negative, which {self.loss.name} loss cannot use", ReasonCode.NEGATIVE_LABEL
            )
            rows.reject(~good, _FEATURE, self.column, negative)
            values = np.where(good, values, 0.0)
        return values.astype(np.float32)

    def _labels_by_encoding(self, rows: InputRows) -> F32:
        """Return 1 for the rows with the positive value of the column's encoding, and 0 for the others."""
        column = self.column
        encoding = rows.encodings.get(self.column, USUAL_ENCODING)
        negative, positive = _class_masks(rows, column, encoding)
        bad = ~(negative | positive)
        if bad.any():
            numbers = rows.numeric_column(_FEATURE, column)
            rows.reject(numbers.missing_mask, _FEATURE, column, MISSING)

            # The stray values are the -1 among 0/1, the 0 among -1/1, and every bad value of any other encoding.
            in_other_encoding = bad
            if encoding in STANDARD:
                in_other_encoding = bad & np.isin(numbers.values, (-1, 0))

            # If the column's encoding is known, they are rejected. Otherwise 0/1 is assumed, and -1 is read like 0.
            if column in rows.encodings:
                stray = STANDARD.get(encoding, "another value")
                problem = f"has {stray}, but its first records use {encoding}"
                rows.reject(in_other_encoding, _FEATURE, column, problem, _AS_NUMBER)
            elif in_other_encoding.any():
                rows.notes.add(f"label {column!r} has -1, which is read like 0; {_AS_NUMBER}")
            rows.reject(bad & ~in_other_encoding, _FEATURE, column, _NOT_BINARY)
        return positive.astype(np.float32)


def infer_label_encoding(rows: InputRows, column: str) -> dict[str, str]:
    """Map a column to the binary encoding that fits most of its values. Return {} if they do not show one."""
    numbers = rows.numeric_column(_FEATURE, column)
    names = [*STANDARD, FROM_ONE]
    if numbers.unreadable is not None:
        names += _WORDS

    counts = {name: np.sum(_class_masks(rows, column, name), axis=1) for name in names}
    best = max(counts, key=lambda name: counts[name].sum())
    negatives, positives = counts[best]

    present = np.count_nonzero(~numbers.missing_mask)
    fits = best in STANDARD or negatives + positives >= _LEAST_FITTING * present
    # All numeric encodings include 1, so only a negative value tells them apart.
    is_identified = best in _WORDS or negatives > 0
    return {column: best} if fits and is_identified else {}


def binary_labels(column: Column, positive_if: str | None = None) -> tuple[F64, str | None]:
    """Return a whole column as 0 and 1, with NaN for invalid values, and the column's encoding."""
    rows = InputRows(pa.record_batch({_FEATURE: column}), np.empty(0, np.int64))
    rows.encodings = {} if positive_if else infer_label_encoding(rows, _FEATURE)
    labels = LabelSpec(_FEATURE, positive_if).extract(rows).astype(np.float64)
    labels[list(rows.rejections)] = np.nan
    return labels, rows.encodings.get(_FEATURE)


def _class_masks(rows: InputRows, column: str, encoding: str) -> list[Bool]:
    """Return the masks of a column's negative and positive values in an encoding."""
    if encoding not in _WORDS:
        return [
            rows.numeric_column(_FEATURE, column).values == int(value)
            for value in encoding.split("/")
        ]
    words: Any = pc.call_function(
        "utf8_lower", [trim_and_nullify_blanks(as_strings(rows.scalar_column(_FEATURE, column))[0])]
    )
    return [np.asarray(pc.is_in(words, pa.array([value]))) for value in encoding.split("/")]


def _parse_rule(text: str) -> _Rule:
    match = _RULE.fullmatch(text)
    if match is None:
        raise _invalid_rule_error(text)
    sign = " ".join(match[1].split())
    rest = match[2]
    inside = _LIST.fullmatch(rest)
    if sign in ("in", "not in") and inside is None:
        raise _invalid_rule_error(text)

    values = _parse_values(inside[1] if inside is not None else rest)
    if not values or (len(values) > 1 and inside is None):
        raise _invalid_rule_error(text)

    if sign in _COMPARE:
        if len(values) > 1 or not re.fullmatch(_NUMBER, values[0]):
            raise _invalid_rule_error(text)
        return _Rule(sign, values)
    return _Rule({"==": "in", "!=": "not in"}.get(sign, sign), values)


def _parse_values(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of values. Return an empty tuple if it is malformed."""
    values: list[str] = []
    position = 0
    while position < len(text):
        match = _VALUE.match(text, position)
        if match is None or match.end() == position:
            return ()
        double_quoted, single_quoted, bare = match.groups()
        quoted = double_quoted if double_quoted is not None else single_quoted
        if quoted is None and not bare:  # only a quoted value may be empty
            return ()
        values.append(bare if quoted is None else quoted)
        position = match.end()
    return tuple(values)


def _invalid_rule_error(text: str) -> FeatureError:
    return FeatureError(_FEATURE, f"positive_if: {text!r} is not a valid rule; {_HOW}")
