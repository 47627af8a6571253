"""Recognize the deletes in a change-data-capture (CDC) stream, which are not training examples.

An *envelope* is the object in which a CDC tool wraps each changed row. The job's `source.envelope` names it. Whether a
record is skipped depends only on the job and that record, so every reader agrees, wherever it starts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

Envelope = Literal["none", "debezium", "mongodb", "dynamodb", "maxwell"]
_Record = dict[str, Any]

# With its schemas enabled, Kafka Connect writes each record as {"schema": …, "payload": RECORD}.
_PAYLOAD = "payload"
# Debezium adds this member to a deleted row from which it has removed the envelope.
_DELETED = "__deleted"
# Debezium's operations without a row: delete, truncate and message.
_ROWLESS_OPERATIONS = ("d", "t", "m")
_MAXWELL_MEMBERS = frozenset({"database", "table", "type", "ts", "data", "old"})
# Members that Maxwell or Canal writes, and that an audit log with a database and a table does not have.
_BINLOG_MEMBERS = frozenset({"xid", "xoffset", "commit", "position", "gtid", "isDdl", "pkNames"})


class _Layout(NamedTuple):
    """The rules of one envelope.

    marker: A member that each delete has, by which chunks without deletes are recognized without parsing them.
    of_deletes: The members that tell deletes from rows. A job that reads one of them trains on the deletes.
    members: The other members that the two tests use.
    """

    is_whole: Callable[[_Record], bool]
    is_delete: Callable[[_Record], bool]
    marker: str
    of_deletes: tuple[str, ...]
    members: Collection[str] = ()


def _is_debezium(record: _Record) -> bool:
    source = record.get("source")
    if "op" not in record:
        return False
    if isinstance(source, dict) and "connector" in source:
        return True

    rows = [record[name] for name in ("before", "after") if name in record]
    are_rows = all(row is None or isinstance(row, dict) for row in rows)
    has_enough_members = len(rows) + isinstance(source, dict) >= 2
    return are_rows and has_enough_members


def _is_mongodb(record: _Record) -> bool:
    documents = record.get("documentKey"), record.get("fullDocument")
    return "operationType" in record and any(isinstance(part, dict) for part in documents)


def _is_dynamodb(record: _Record) -> bool:
    return "eventName" in record and isinstance(record.get("dynamodb"), dict)


def _is_maxwell(record: _Record) -> bool:
    has_origin = record.keys() >= {"database", "table", "type"}
    if not (has_origin and isinstance(record.get("data"), dict | list)):
        return False
    return record.keys() <= _MAXWELL_MEMBERS or not _BINLOG_MEMBERS.isdisjoint(record)


_LAYOUTS: dict[Envelope, _Layout] = {
    "debezium": _Layout(
        _is_debezium,
        lambda record: record.get("op") in _ROWLESS_OPERATIONS and record.get("after") is None,
        marker="op",
        of_deletes=("op", "before"),
        members=("after", "source"),
    ),
    "mongodb": _Layout(
        _is_mongodb,
        lambda record: record.get("operationType") == "delete",
        marker="operationType",
        of_deletes=("operationType", "fullDocumentBeforeChange"),
        members=("documentKey", "fullDocument"),
    ),
    "dynamodb": _Layout(
        _is_dynamodb,
        lambda record: record.get("eventName") == "REMOVE",
        marker="dynamodb",
        of_deletes=("eventName",),
    ),
    "maxwell": _Layout(
        _is_maxwell,
        lambda record: record.get("type") in ("delete", "DELETE"),
        marker="database",
        of_deletes=("type",),
        members=_MAXWELL_MEMBERS | _BINLOG_MEMBERS,
    ),
    # Any record is a row, so this comes last.
    "none": _Layout(
        lambda _: True,
        lambda record: record.get(_DELETED) in (True, "true"),
        marker=_DELETED,
        of_deletes=(_DELETED,),
    ),
}


@dataclass(frozen=True, slots=True)
class DeleteFilter:
    """The rule by which one job skips deletes.

    envelope: The stream's envelope. If None, a record is a delete only if it has a whole envelope that says so.
    columns: All columns that the job uses, even if a reader needs only some of them.
    """

    envelope: Envelope | None = None
    columns: frozenset[str] = frozenset()

    def markers(self) -> list[str]:
        """Return names of members, of which every skipped record has at least one."""
        return [layout.marker for layout in self._skipping_layouts()]

    def marker_members(self) -> list[str]:
        """Return names of top-level members, of which every skipped record has at least one."""
        return [*self.markers(), _PAYLOAD]

    def members(self) -> set[str]:
        """Return the top-level members that a decoder must keep for the filter."""
        names = {_PAYLOAD}
        for layout in self._skipping_layouts():
            names.update([layout.marker, *layout.of_deletes, *layout.members])
        return names

    def kept_indices(self, records: Iterable[object]) -> list[int]:
        """Return the indices of the decoded records that are not skipped. Invalid records are kept."""
        layouts = self._skipping_layouts()
        is_declared = self.envelope is not None

        def is_skipped(record: _Record) -> bool:
            for layout in layouts:
                if layout.is_delete(record) and (is_declared or layout.is_whole(record)):
                    return True
            return False

        return [
            index
            for index, record in enumerate(records)
            if not (isinstance(record, dict) and any(map(is_skipped, _with_payload(record))))
        ]

    def _skipping_layouts(self) -> list[_Layout]:
        """Return the stream's possible envelopes, except those whose deletes the job reads."""
        envelopes = _LAYOUTS if self.envelope is None else [self.envelope]
        return [
            _LAYOUTS[envelope]
            for envelope in envelopes
            if not any(describes_deletes(column, envelope) for column in self.columns)
        ]


# A job that reads an envelope's delete marker trains on its deletes, so this filter skips nothing.
KEEP_ALL = DeleteFilter("none", frozenset([_DELETED]))


def describes_deletes(column: str, envelope: Envelope) -> bool:
    """Return whether a job that reads this column trains on the deletes of a stream with this envelope."""
    member = column.removeprefix(f"{_PAYLOAD}.").partition(".")[0]
    return member in _LAYOUTS[envelope].of_deletes


def recognize_envelope(records: Sequence[_Record]) -> Envelope:
    """Return the envelope that most of these records have whole. The others may be heartbeats or schema changes."""
    for envelope, layout in _LAYOUTS.items():
        whole = sum(any(map(layout.is_whole, _with_payload(record))) for record in records)
        if 2 * whole > len(records):
            return envelope
    return "none"


def _with_payload(record: _Record) -> tuple[_Record, ...]:
    """Return the objects that may be a record's envelope: the record, and its payload if it has one."""
    payload = record.get(_PAYLOAD)
    return (record, payload) if isinstance(payload, dict) else (record,)
