"""Labels: a column of outcomes, as 0 or 1 or as numbers."""

from __future__ import annotations

import operator
import re
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.types as pt

from trilith.model.arrow import plain, trimmed
from trilith.model.errors import FeatureError
from trilith.model.features.rows import MISSING
from trilith.model.fids import MISSING_IDENTITY, column_fids
from trilith.model.loss import LOGISTIC

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, Bool
    from trilith.model.features.rows import Rows
    from trilith.model.loss import Loss

# Squares of larger labels leave float32 too little room.
LARGEST_LABEL = 1e9
_NUMBER = r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_RULE = re.compile(r"\s*(>=|<=|==|!=|>|<|in\b|not\s+in\b)\s*(.*?)\s*", re.DOTALL)
_LIST = re.compile(r"\[(.*)\]", re.DOTALL)
# A value: in quotes, or as it stands up to the next comma.
_VALUE = re.compile(r"""\s*(?:"([^"]*)"|'([^']*)'|([^,"'\[\]]*?))\s*(?:,|$)""")
_COMPARE: Mapping[str, Callable[[Any, Any], Any]] = MappingProxyType(
    {">=": operator.ge, "<=": operator.le, ">": operator.gt, "<": operator.lt}
)
_FEATURE = "label"
_HOW = (
    'write one of >= <= > < and a number (">= 4"), == or != and a value ("== purchase"), or in or not in '
    'and a list ("in [cart, purchase]")'
)


class _Rule(NamedTuple):
    """sign: one of _COMPARE; or "in" or "not in", to which == and != come down."""

    sign: str
    values: tuple[str, ...]

    @property
    def is_of_numbers(self) -> bool:
        """Whether the column's values are compared as numbers: where all of the rule's are."""
        return all(re.fullmatch(_NUMBER, value) for value in self.values)


@dataclass(frozen=True, slots=True)
class LabelSpec:
    """The column of the label, and which of its values are positive.

    positive_if: a rule: ">= 4" (or <= > <) for numbers; "== purchase", "!= view", "in [cart, purchase]"
    or "not in [...]" for values of any type, which are compared as ids are: "12" is 12, "True" is true.
    A value with commas or blanks at its ends stands in quotes; "" is a missing one. None: the values
    are 0 and 1, or -1 and 1, or true and false in upper or lower case; or numbers, where the loss is of
    numbers. Raises FeatureError for a rule that is not of this form, or that such a loss has no use for.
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
                f"positive_if makes 0 and 1 of values, but {self.loss.name} loss is of numbers; leave one out",
            )
        _parsed(self.positive_if)

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.column,)

    def extract(self, rows: Rows) -> F32:
        """Labels, float32[n], as the loss takes them. A row without a usable label is rejected and has 0.

        Raises FeatureError for a missing column.
        """
        if self.loss.of_numbers:
            return self._numbers(rows)
        if self.positive_if is None:
            return self._plain_labels(rows)
        rule = _parsed(self.positive_if)
        if not rule.is_of_numbers:
            return self._chosen(rows, rule)
        numbers = rows.numbers(_FEATURE, self.column)
        bad = ~np.isfinite(numbers.values)
        if bad.any():
            rows.reject(numbers.missing, _FEATURE, self.column, MISSING)
            rows.reject(bad, _FEATURE, self.column, "is not a finite number")
        thresholds = [float(value) for value in rule.values]
        positive: Bool
        if rule.sign in _COMPARE:
            positive = _COMPARE[rule.sign](numbers.values, thresholds[0])
        else:
            positive = np.isin(numbers.values, thresholds, invert=rule.sign == "not in")
        return (positive & ~bad).astype(np.float32)

    def _chosen(self, rows: Rows, rule: _Rule) -> F32:
        """The labels of values that are, or are not, among those of the rule."""
        column = plain(rows.identifiers(_FEATURE, self.column))
        slot = np.uint64(0)
        if pt.is_string(column.type):
            column = trimmed(column)
        found = column_fids(slot, column, rows.missing)
        wanted = column_fids(slot, pa.array(rule.values, pa.string()), rows.missing)
        positive = np.isin(found, wanted, invert=rule.sign == "not in")
        missing = np.uint64(MISSING_IDENTITY)
        if missing not in wanted:
            absent = found == missing
            rows.reject(absent, _FEATURE, self.column, MISSING)
            positive &= ~absent
        return positive.astype(np.float32)

    def _numbers(self, rows: Rows) -> F32:
        numbers = rows.numbers(_FEATURE, self.column)
        values = numbers.values
        good = np.abs(values) <= LARGEST_LABEL
        if self.loss.is_of_amounts:
            good &= values >= 0
        if not good.all():
            rows.reject(numbers.missing, _FEATURE, self.column, MISSING)
            rows.reject(~np.isfinite(values), _FEATURE, self.column, "is not a finite number")
            rows.reject(np.abs(values) > LARGEST_LABEL, _FEATURE, self.column, "is beyond 1e9")
            rows.reject(
                ~good, _FEATURE, self.column, f"is negative, which {self.loss.name} loss cannot use"
            )
            values = np.where(good, values, 0.0)
        return values.astype(np.float32)

    def _plain_labels(self, rows: Rows) -> F32:
        numbers = rows.numbers(_FEATURE, self.column)
        positive: Bool = numbers.values == 1.0
        bad = ~positive & (numbers.values != 0.0) & (numbers.values != -1.0)
        if bad.any():
            rows.reject(numbers.missing, _FEATURE, self.column, MISSING)
            rows.reject(bad, _FEATURE, self.column, "is not 0 and 1, -1 and 1, or true and false")
        return positive.astype(np.float32)


def _parsed(text: str) -> _Rule:
    """Raises FeatureError for what is no rule."""
    match = _RULE.fullmatch(text)
    if match is None:
        raise _not_a_rule(text)
    sign, rest = " ".join(match[1].split()), match[2]
    inside = _LIST.fullmatch(rest)
    if sign in ("in", "not in") and inside is None:
        raise _not_a_rule(text)
    values = _values(inside[1] if inside is not None else rest)
    if not values or (len(values) > 1 and inside is None):
        raise _not_a_rule(text)
    if sign in _COMPARE:
        if len(values) > 1 or not re.fullmatch(_NUMBER, values[0]):
            raise _not_a_rule(text)
        return _Rule(sign, values)
    return _Rule({"==": "in", "!=": "not in"}.get(sign, sign), values)


def _values(text: str) -> tuple[str, ...]:
    """Values between commas; none if the text is not such a list."""
    values: list[str] = []
    at = 0
    while at < len(text):
        match = _VALUE.match(text, at)
        if match is None or match.end() == at:
            return ()
        quoted = match[1] if match[1] is not None else match[2]
        if quoted is None and not match[3]:
            return ()
        values.append(match[3] if quoted is None else quoted)
        at = match.end()
    return tuple(values)


def _not_a_rule(text: str) -> FeatureError:
    return FeatureError(_FEATURE, f"positive_if: {text!r} is not a rule; {_HOW}")
