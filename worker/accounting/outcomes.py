"""Give each record of a batch exactly one outcome."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.record_kinds import Kind
from trilith.worker.outcomes import Outcome

if TYPE_CHECKING:
    from trilith.base.arrays import U8
    from trilith.ps.stream import Positions
    from trilith.worker.stream.preparation import PreparedBatch

_CODES = {outcome: code for code, outcome in enumerate(Outcome)}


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
