"""Give each record of a batch exactly one outcome, and count the quarantined ones for the job's health."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.reasons import ReasonCode, reason_code
from trilith.ingest.sources.ordering.passes import LABELS, pass_number
from trilith.model.record_kinds import Kind
from trilith.worker.outcomes import Outcome

if TYPE_CHECKING:
    from trilith.base.arrays import U8
    from trilith.ps.stream import Positions
    from trilith.worker.metrics.recent_records import RecentQuarantine
    from trilith.worker.stream.preparation import PreparedBatch

_CODES = {outcome: code for code, outcome in enumerate(Outcome)}
_NO_EXAMPLES = (Outcome.COUNT_ONLY, Outcome.CATALOG_UPDATE)


def count_outcomes(
    prepared: PreparedBatch, counted: Positions, *, is_dropped: bool
) -> dict[str, int]:
    """Return the nonzero numbers of a batch's records by outcome, without the records before the offsets `counted`.

    is_dropped: Whether the batch's gradient was discarded.
    """
    records = prepared.records
    size = records.end - records.begin
    is_new = all(span.begin >= counted.get(span.partition, 0) for span in prepared.batch.spans)
    has_losses = is_dropped or records.left_out or records.invalid_records or records.skipped
    if is_new and not has_losses and prepared.batch.kinds is None and len(records.places) == size:
        return {Outcome.TRAINED.value: size} if size else {}

    codes = _outcome_codes(prepared, Outcome.DROPPED if is_dropped else Outcome.TRAINED)
    if not is_new:
        codes = codes[records.is_from_offsets(np.arange(size), counted)]

    # Of the skipped records, only the number is known. In a replay, an unusable record's label is skipped too.
    labels = 0 if prepared.arrivals is None else prepared.arrivals.label_count
    unknown = np.flatnonzero(codes == _CODES[Outcome.UNKNOWN])
    codes[unknown[: records.skipped + labels]] = _CODES[Outcome.SKIPPED]

    counts = np.bincount(codes, minlength=len(_CODES)).tolist()
    return {outcome.value: count for outcome, count in zip(Outcome, counts, strict=True) if count}


def record_quarantined(
    recent: RecentQuarantine, prepared: PreparedBatch, count: int, dropped: str | None
) -> None:
    """Add a batch's `count` usable or unusable records to `recent`. `dropped` is why its gradient was discarded."""
    others = _places_without_examples(prepared)
    # A record is lost if it could not be read again after a failure, which is no fault of the data.
    invalid = [
        (place in others, record.reason)
        for place, record in prepared.records.invalid_records
        if reason_code(record.reason) is not ReasonCode.LOST
    ]

    for of_others, counts, total in (
        (False, recent.examples, count - len(others)),
        (True, recent.others, len(others)),
    ):
        reasons = [reason for is_other, reason in invalid if is_other == of_others]
        if dropped is None:
            counts.add(total, len(reasons), reasons[-1] if reasons else "")
        else:
            counts.add(total, total, dropped)


def _places_without_examples(prepared: PreparedBatch) -> set[int]:
    """Return the places of the records that only update state, without their second copies under a label delay."""
    records = prepared.records
    result: set[int] = set()
    for outcome, places in records.left_out:
        if outcome in _NO_EXAMPLES:
            first, last = places.searchsorted([records.begin, records.end])
            inside = places[first:last]
            is_first_copy = np.array([pass_number(name) != LABELS for name in records.partitions])
            result.update(
                inside[is_first_copy[records.origins_at(inside - records.begin)]].tolist()
            )
    return result


def _outcome_codes(prepared: PreparedBatch, of_examples: Outcome) -> U8:
    """Return the code of each record's outcome, which is UNKNOWN if it was skipped. A later step of the batch overrides an earlier one."""
    records = prepared.records
    begin = records.begin
    codes = np.full(records.end - begin, _CODES[Outcome.UNKNOWN], np.uint8)

    for outcome, places in records.left_out:
        first, last = places.searchsorted([begin, records.end])
        codes[places[first:last] - begin] = _CODES[outcome]
    invalid = [record.place - begin for record in records.invalid_records]
    codes[invalid] = _CODES[Outcome.QUARANTINED]

    # A record with several examples counts as trained if one of them is.
    codes[records.places - begin] = _CODES[of_examples]
    if prepared.batch.kinds is not None:
        listings = records.places[prepared.batch.is_kind(Kind.LISTING)]
        codes[listings - begin] = _CODES[Outcome.CATALOG_UPDATE]
    return codes
