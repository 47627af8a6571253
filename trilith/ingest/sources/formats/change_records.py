"""Recognize the deletes in a change-data-capture (CDC) stream, which are not training examples."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import msgspec

if TYPE_CHECKING:
    from collections.abc import Sequence

# Every record of a change stream has an operation member, so checking a few per chunk suffices.
_SAMPLED_RECORDS = 4


class _CdcEnvelope(msgspec.Struct, gc=False):
    """The envelope fields of change records from Debezium, MongoDB, DynamoDB, Maxwell and Canal."""

    op: Any = None
    source: Any = None
    after: Any = None
    payload: Any = None
    flattened: Any = msgspec.field(default=None, name="__deleted")
    operation_type: Any = msgspec.field(default=None, name="operationType")
    full_document: Any = msgspec.field(default=None, name="fullDocument")
    event_name: Any = msgspec.field(default=None, name="eventName")
    dynamodb: Any = None
    type: Any = None
    database: Any = None
    table: Any = None


_decode = msgspec.json.Decoder(_CdcEnvelope).decode
# The members that hold the operation. A job that reads one of them also trains on deletes.
_OPERATION_MEMBERS = {"op", "payload.op", "__deleted", "operationType", "eventName"}
# Maxwell and Canal have the operation in this member. In other streams it is an ordinary column, so a job that reads it
# trains only on the deletes of those two.
TYPE_MEMBER = "type"
_TELLTALE_PATTERN = re.compile(rb'"(op|__deleted|operationType|eventName|database)"')
# Debezium's operations without a row: delete, truncate and message.
_ROWLESS_OPERATIONS = ("d", "t", "m")
ENVELOPE_MEMBERS = tuple(field.encode_name for field in msgspec.structs.fields(_CdcEnvelope))
_TELLTALE_MEMBERS = frozenset(
    ["op", "payload", "__deleted", "operationType", "eventName", "database"]
)


def should_keep_deletes(columns: Sequence[str]) -> bool:
    """Return whether the columns refer to change-data-capture metadata, in which case deletes are kept."""
    return any(name in _OPERATION_MEMBERS or "before" in name.split(".")[:2] for name in columns)


def are_cdc_records(objects: Sequence[bytes]) -> bool:
    """Return whether the first few JSON texts look like change-data-capture records, such as Debezium's."""
    return any(map(_TELLTALE_PATTERN.search, objects[:_SAMPLED_RECORDS]))


def are_cdc_lines(data: bytes) -> bool:
    """Like are_cdc_records(), for JSON texts that are separated by newlines."""
    end = 0
    for _ in range(_SAMPLED_RECORDS):
        newline = data.find(b"\n", end)
        end = len(data) if newline < 0 else newline + 1
    return _TELLTALE_PATTERN.search(data, 0, end) is not None


def is_cdc_delete(text: bytes, *, reads_type: bool) -> bool:
    """Return whether a JSON text is a change-data-capture record for a deleted row.

    reads_type: Whether the job reads TYPE_MEMBER. If so, the deletes of Maxwell and Canal do not count.
    """
    try:
        change = _decode(text)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        return False
    return _is_delete_envelope(change, reads_type=reads_type)


def is_delete_object(value: dict[str, Any], *, reads_type: bool) -> bool:
    """Like is_cdc_delete(), for a decoded object."""
    if value.keys().isdisjoint(_TELLTALE_MEMBERS):
        return False
    change = _CdcEnvelope(*map(value.get, ENVELOPE_MEMBERS))
    return _is_delete_envelope(change, reads_type=reads_type)


def _is_delete_envelope(change: _CdcEnvelope, *, reads_type: bool) -> bool:
    if isinstance(change.payload, dict) and "op" in change.payload:
        inner = change.payload
        return inner["op"] in _ROWLESS_OPERATIONS and inner.get("after") is None
    if change.source is not None and change.op in _ROWLESS_OPERATIONS:
        return change.after is None
    return (
        change.flattened in (True, "true")
        or (change.operation_type == "delete" and change.full_document is None)  # MongoDB
        or (change.event_name == "REMOVE" and change.dynamodb is not None)
        or (  # Maxwell and Canal
            not reads_type
            and change.type in ("delete", "DELETE")
            and change.database is not None
            and change.table is not None
        )
    )
