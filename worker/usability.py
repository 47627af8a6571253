"""Whether enough of a stream can be used: one that is mostly quarantined must not pass in silence."""

from __future__ import annotations

import re
from collections import Counter, deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ingest.errors import UnusableDataError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.stream.events import Rejected

# Judged together. A bad beginning of a few thousand records ends no run, a wrong setting does so in a second.
WINDOW_RECORDS = 50_000
# Fewer than these prove nothing at the end of a short stream, as long as something was of use.
_LEAST_UNUSABLE = 10
_MAX_VALUE_CHARS = 80

# A reason of a record, and the settings of the job file that may change it; the first that matches holds.
_ADVICE: Sequence[tuple[str, str]] = (
    ("^check", "correct guard.columns if such values are right"),
    (
        "too far ahead",
        "set source.order_by to the event time's column if files are not in its order, or train.max_jump",
    ),
    (
        "^event time '[^']*' is missing",
        "name the column that has the time in event_time.column, or leave out records without one",
    ),
    ("^event time", "set event_time.unit or event_time.format to how these times are written"),
    (
        "^label.* is missing",
        "leave out records without an outcome, or name another label.column",
    ),
    ("^label.* is negative", "set label.loss to squared, which takes any number"),
    ("^label.* is beyond", "give the label in a larger unit"),
    (
        "^label",
        'say which values are positive: label.positive_if, such as ">= 4" or "== purchase"',
    ),
    ("is missing and has no default", "give the feature `missing`, a number to use instead"),
    (
        "two readings",
        "set source.decimal and source.thousands to how the files write numbers, or write them plain",
    ),
    ("^computed", "mend the function, or have it return None for such records"),
    (
        "list that was cut short",
        "write such lists whole, or name the member that holds the value, as column: user.id",
    ),
    (
        "is not a number",
        (
            "list the texts that mean no value in `missing`, or make the feature categorical; of csv, source.decimal and "
            "source.thousands say how 1.234,50 is meant"
        ),
    ),
    ("holds several values", "make the feature multi_valued"),
    (
        "an object, or",
        "of an object, name the member that holds the value, as column: user.id; write bytes as text",
    ),
    (
        r"no list of \d+ numbers|value that is no number",
        (
            "set the feature's size to the length of its vectors, and write each whole, as one list of numbers: NumPy prints only "
            "a part of a long array, so use tolist(). Of an object, name the member, such as column: picture.values"
        ),
    ),
    ("transform|beyond|infinite", "give the feature another transform or scale"),
    ("encoding|UTF-8|NUL byte", "set source.encoding to that of the file"),
    (
        "fields$",
        (
            "set source.delimiter, source.quote or source.columns as the file has them, or source.newlines_in_values if quoted "
            "values span lines"
        ),
    ),
    ("quote|carriage return", "set source.quote (null: none), or source.newlines_in_values"),
    ("^not JSON", "write each record as one JSON object, as `jq -c` does"),
    ("source.columns says", "correct source.columns"),
    ("longer than", "set source.max_record_bytes above the longest record"),
    ("gradient", "scale numeric features, or lower the learning rates"),
)


def advice_for(reason: str) -> str:
    """Which setting may make records usable that were rejected for a reason."""
    found = (advice for pattern, advice in _ADVICE if re.search(pattern, reason))
    return next(found, "look at the records: train.quarantine names a file for them")


@dataclass(frozen=True, slots=True)
class _Part:
    """A batch: how many records it had, and why some of them were of no use, with the value to blame."""

    records: int
    blamed: Counter[tuple[str, str | None]]


class Usability:
    """Judges the latest WINDOW_RECORDS records of a stream.

    max_share: of records that may be of no use; None: any.
    """

    def __init__(self, max_share: float | None) -> None:
        self._max_share = max_share
        self._parts: deque[_Part] = deque()
        self._records = 0
        self._unusable = 0

    def note(self, records: int, rejected: Sequence[Rejected], dropped: str | None = None) -> None:
        """A batch was read, of which some records were rejected. dropped: why all others were no use."""
        if self._max_share is None or not records:
            return
        blamed = Counter((one.reason, _cut(one.value)) for one in rejected)
        if dropped is not None:
            blamed[dropped, None] += records - len(rejected)
        self._parts.append(_Part(records, blamed))
        self._records += records
        self._unusable += blamed.total()
        while self._records - self._parts[0].records >= WINDOW_RECORDS:
            gone = self._parts.popleft()
            self._records -= gone.records
            self._unusable -= gone.blamed.total()

    def check(self, *, has_ended: bool = False, has_learned: bool = True) -> None:
        """Raise UnusableDataError if too much is of no use.

        Before the stream has ended, what is still to come counts as usable. has_learned: whether anything
        was ever learned: a short stream of which nothing is usable is refused only then.
        """
        if self._max_share is None or not self._unusable:
            return
        judged = self._records if has_ended else WINDOW_RECORDS
        if self._unusable <= self._max_share * judged:
            return
        is_nothing_left = self._unusable == self._records and not has_learned
        if self._unusable >= _LEAST_UNUSABLE or is_nothing_left:
            raise self._error()

    def _error(self) -> UnusableDataError:
        reasons: Counter[str] = Counter()
        blamed: Counter[tuple[str, str | None]] = Counter()
        for part in self._parts:
            blamed.update(part.blamed)
        for (reason, _), count in blamed.items():
            reasons[reason] += count
        [(reason, count)] = reasons.most_common(1)
        values = Counter(
            {v: n for (why, v), n in blamed.items() if why == reason and v is not None}
        )
        return UnusableDataError(
            records=self._records,
            unusable=self._unusable,
            max_share=self._max_share or 0.0,
            reason=reason,
            count=count,
            value=next((value for value, _ in values.most_common(1)), None),
            advice=advice_for(reason),
        )


def _cut(value: str | None) -> str | None:
    return None if value is None else value[:_MAX_VALUE_CHARS]
