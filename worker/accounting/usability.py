"""A check that stops training if too many of a stream's records are quarantined."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.reasons import ReasonCode, reason_code
from trilith.ingest.errors import UnusableDataError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.stream.events import RejectedRecord

# The check covers this many of the latest records. A few thousand bad records do not stop a run, but a wrong
# setting soon does.
WINDOW_RECORDS = 50_000
# Fewer unusable records than this are tolerated whatever their share, as long as any record was usable.
_LEAST_UNUSABLE = 10
_MAX_VALUE_CHARS = 80

_ADVICE = {
    ReasonCode.LABEL_TIME: (
        "check label.known_at, which must be in the format of event_time; if only positives have that time, also "
        "set label.delay"
    ),
    ReasonCode.FAILED_CHECK: "adjust guard.columns if these values are valid",
    ReasonCode.TIME_JUMP: "sort the files by event time with source.order_by, or raise train.max_jump",
    ReasonCode.NO_TIME: "set event_time.column to the column that holds the time, or remove the records without a time",
    ReasonCode.INVALID_TIME: "set event_time.unit or event_time.format to match these times",
    ReasonCode.NO_LABEL: "remove the records without a label, or set label.column to another column",
    ReasonCode.INVALID_CLICK: (
        "set label.positive_if to the values that count as a click, or add a click column and list the amount "
        "after it in labels"
    ),
    ReasonCode.NEGATIVE_LABEL: "set label.loss to squared, which accepts any number",
    ReasonCode.LARGE_LABEL: "convert the label to a larger unit",
    ReasonCode.INVALID_LABEL: (
        'set label.positive_if to the values that count as positive, such as ">= 4" or "== purchase", or '
        "label.loss to squared to predict an amount or a rate"
    ),
    ReasonCode.NO_DEFAULT: "set the feature's `missing` key to a default number",
    ReasonCode.AMBIGUOUS_NUMBER: "set source.decimal and source.thousands to match the numbers in the files",
    ReasonCode.COMPUTED_COLUMN: "correct the function, or make it return None for these records",
    ReasonCode.TRUNCATED_LIST: "write the lists in full, or select the member that holds the value, such as column: user.id",
    ReasonCode.NOT_A_NUMBER: (
        "list the strings that mean no value in `missing`, or make the feature categorical; in CSV files, "
        "source.decimal and source.thousands define how to read 1.234,50"
    ),
    ReasonCode.SEVERAL_VALUES: "make the feature multi_valued",
    ReasonCode.NOT_TEXT: "select the object's member that holds the value, such as column: user.id; write bytes as strings",
    ReasonCode.INVALID_VECTOR: (
        "set the feature's size to the length of its vectors, and write each vector in full as one list of "
        "numbers. NumPy abbreviates long arrays, so use tolist(). For an object, select the member, such as "
        "column: picture.values"
    ),
    ReasonCode.OUT_OF_RANGE: "change the feature's transform or scale",
    ReasonCode.ENCODING: "set source.encoding to the file's encoding",
    ReasonCode.FIELD_COUNT: (
        "set source.delimiter, source.quote or source.columns to match the file, or source.newlines_in_values if "
        "quoted values span lines"
    ),
    ReasonCode.QUOTING: "set source.quote (null disables it) or source.newlines_in_values",
    ReasonCode.NOT_JSON: "write each record as one JSON object, as `jq -c` does",
    ReasonCode.COLUMN_TYPE: "correct source.columns",
    ReasonCode.TOO_LONG: "set source.max_record_bytes above the size of the longest record",
    ReasonCode.GRADIENT: "scale numeric features, or lower the learning rates",
}


def advice_for_rejection(reason: str) -> str:
    """Return advice on the setting that may fix records rejected for this reason."""
    fallback = "set train.quarantine to a file and inspect the rejected records there"
    return specific_advice(reason) or fallback


def specific_advice(reason: str) -> str | None:
    """Return the advice for this kind of reason, or None if there is none."""
    return _ADVICE.get(reason_code(reason))


@dataclass(frozen=True, slots=True)
class _BatchCounts:
    """One batch's record count, and its unusable records by reason and offending value."""

    records: int
    blamed: Counter[tuple[str, str | None]]


class UsabilityMonitor:
    """A monitor of the unusable fraction of a stream's latest WINDOW_RECORDS records.

    max_share: The largest allowed fraction, or None for no limit.
    """

    def __init__(self, max_share: float | None) -> None:
        self._max_share = max_share
        self._parts: deque[_BatchCounts] = deque()
        self._records = 0
        self._unusable = 0

    def record(
        self, records: int, rejected: Sequence[RejectedRecord], dropped: str | None = None
    ) -> None:
        """Count a batch's records and rejections. `dropped` is the reason if the whole batch was dropped."""
        if self._max_share is None or not records:
            return

        blamed = Counter((record.reason, _truncate_value(record.value)) for record in rejected)
        if dropped is not None:
            blamed[dropped, None] += records - len(rejected)
        self._parts.append(_BatchCounts(records, blamed))
        self._records += records
        self._unusable += blamed.total()

        # Drop the oldest batches as long as the newer ones still fill the window.
        while self._records - self._parts[0].records >= WINDOW_RECORDS:
            gone = self._parts.popleft()
            self._records -= gone.records
            self._unusable -= gone.blamed.total()

    def check(self, *, has_ended: bool = False, has_learned: bool = True) -> None:
        """Raise UnusableDataError if too many records are unusable.

        Before the stream ends, the fraction is taken of a full window of WINDOW_RECORDS. Fewer than ten
        unusable records only raise if no record was usable and `has_learned` is False.
        """
        if self._max_share is None or not self._unusable:
            return
        judged = self._records if has_ended else WINDOW_RECORDS
        if self._unusable <= self._max_share * judged:
            return
        is_nothing_left = self._unusable == self._records and not has_learned
        if self._unusable >= _LEAST_UNUSABLE or is_nothing_left:
            raise self._build_error()

    def _build_error(self) -> UnusableDataError:
        """Return an error that names the most frequent reason, and that reason's most frequent value."""
        blamed: Counter[tuple[str, str | None]] = Counter()
        for part in self._parts:
            blamed.update(part.blamed)

        reasons: Counter[str] = Counter()
        for (reason, _), count in blamed.items():
            reasons[reason] += count
        [(reason, count)] = reasons.most_common(1)

        values: Counter[str] = Counter()
        for (value_reason, value), value_count in blamed.items():
            if value_reason == reason and value is not None:
                values[value] = value_count

        return UnusableDataError(
            records=self._records,
            unusable=self._unusable,
            max_share=self._max_share or 0.0,
            reason=reason,
            count=count,
            value=next((value for value, _ in values.most_common(1)), None),
            advice=advice_for_rejection(reason),
        )


def _truncate_value(value: str | None) -> str | None:
    return None if value is None else value[:_MAX_VALUE_CHARS]
