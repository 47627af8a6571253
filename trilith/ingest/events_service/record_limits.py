"""Limits on the size of one appended record, which the joiner and the workers hold by the thousand."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.arrow import decode_columns
from trilith.ingest.events_service.screening import UnusableRecords
from trilith.ingest.joiner.fields import MOST_UNREAD_FIELDS, is_read_field
from trilith.model.columns.arrow import null_mask, oversized_rows
from trilith.model.columns.packed import packed_statistic_names

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa

    from trilith.ingest.events_service.stream_rules import StreamRules

# The default limit for a record of a file is the same. A sequence of 10,000 IDs takes less than a tenth of it.
MOST_RECORD_BYTES = 1 << 20
# A name is stored with every schema, and is repeated in every message on Kafka.
_MOST_NAME_CHARS = 1_000
_SHOWN_CHARS = 80


def find_oversized_records(
    stream: str, records: pa.RecordBatch, rules: StreamRules | None
) -> list[UnusableRecords]:
    """Find the records that exceed a limit, grouped by reason. `rules` is None without a job."""
    problems = [*_screen_names(records), *_screen_bytes(records)]
    join = None if rules is None else rules.join
    if join is not None and stream in (join.impressions, join.actions):
        problems += _screen_unread_fields(records, join.read_fields)
    return problems


def _screen_names(records: pa.RecordBatch) -> Iterator[UnusableRecords]:
    for name in records.schema.names:
        # The name of a packed column lists all statistics that a server has logged, so it grows with the model.
        limit = MOST_RECORD_BYTES if packed_statistic_names(name) else _MOST_NAME_CHARS
        if len(name) > limit:
            reason = (
                f"the name of the field {name[:_SHOWN_CHARS]!r}… has {len(name):,} characters; the limit "
                f"is {limit:,}"
            )
            yield UnusableRecords(np.ones(records.num_rows, np.bool_), reason)
            return


def _screen_bytes(records: pa.RecordBatch) -> Iterator[UnusableRecords]:
    if records.get_total_buffer_size() <= MOST_RECORD_BYTES:
        return
    records = decode_columns(records)  # a slice of a view would count the bytes of all records
    rows = oversized_rows(records, MOST_RECORD_BYTES)
    if not rows:
        return

    first = records.slice(rows[0], 1)
    largest = max(first.schema.names, key=lambda name: first[name].nbytes)
    reason = (
        f"the record has {first.nbytes:,} bytes, and its largest field is {largest[:_SHOWN_CHARS]!r}; the "
        f"limit is {MOST_RECORD_BYTES:,} bytes"
    )
    yield UnusableRecords(np.isin(np.arange(records.num_rows), rows), reason)


def _screen_unread_fields(
    records: pa.RecordBatch, read_fields: frozenset[str]
) -> Iterator[UnusableRecords]:
    if records.num_columns <= MOST_UNREAD_FIELDS:
        return
    counts = np.zeros(records.num_rows, np.int64)
    for name, column in zip(records.schema.names, records.columns, strict=True):
        if not is_read_field(name, read_fields):
            counts += ~null_mask(column)

    is_too_wide = counts > MOST_UNREAD_FIELDS
    if is_too_wide.any():
        reason = (
            f"the record has {counts[is_too_wide.argmax()]:,} fields that the job does not read; the limit is "
            f"{MOST_UNREAD_FIELDS:,}. Leave them out, or list them in events.other_fields"
        )
        yield UnusableRecords(is_too_wide, reason)
