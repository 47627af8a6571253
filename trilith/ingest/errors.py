"""Errors of sources, sinks, the event log and the joiner."""

from __future__ import annotations

from errno import ENOSPC
from typing import TYPE_CHECKING

from trilith.base.errors import ArgumentError, DataError, OperationalError, TrilithError
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Sequence


class WorkerError(TrilithError):
    """The base class of training and ingestion errors."""


class SourceSpecError(WorkerError, ArgumentError):
    """A source's settings are invalid."""


class JoinSpecError(WorkerError, ArgumentError):
    """A joiner's settings are invalid."""


class JoinStoreError(WorkerError, OperationalError):
    """A joiner's state cannot be read or written."""


class SourceError(WorkerError, DataError):
    """A partition of a source cannot be read past an offset.

    is_outage: Whether no broker responded.
    is_deleted: Whether retention has deleted the record.
    """

    def __init__(
        self,
        partition: str,
        offset: int,
        reason: str,
        *,
        is_outage: bool = False,
        is_deleted: bool = False,
    ) -> None:
        self.partition = partition
        self.offset = offset
        self.reason = reason
        self.is_outage = is_outage
        self.is_deleted = is_deleted
        super().__init__(f"{display_name(partition)} at record {offset}: {reason}")


class OffsetsReusedError(SourceError):
    """A topic was recreated or truncated, so its offsets identify other messages. Retrying does not help."""


class ListingError(SourceError):
    """A source's files cannot be listed at the moment."""


class MovedError(SourceError):
    """A source file was removed or replaced."""


class CutShortError(SourceError):
    """A file was truncated, and now holds fewer records than were already read from it."""

    def __init__(self, partition: str, offset: int, file: str, records: int) -> None:
        self.records = records
        super().__init__(
            partition,
            offset,
            f"{file} was truncated to {records} records, fewer than were already trained on. Restore "
            "it, or replace it with a file that has only the new records",
        )


class ChangedFileError(SourceError):
    """A file no longer begins with the bytes that were read from it, so its offsets may mean other records."""

    def __init__(self, partition: str, file: str, *, is_shorter: bool) -> None:
        self.is_shorter = is_shorter
        change = "was truncated" if is_shorter else "has changed"
        super().__init__(
            partition,
            0,
            f"{file} {change} in the part that was already read, so its new records cannot be found. Restore "
            "it, or replace it with a file that has only the new records, or train a new model in another store",
        )


class SinkError(WorkerError, OperationalError):
    """Records cannot be appended to a stream."""


class RecordsError(SinkError, DataError):
    """The records are invalid for any stream. None was appended."""


class EventsStartError(WorkerError, OperationalError):
    """The events service cannot listen on its address."""


class AppendError(SinkError):
    """A client accepted records but could not confirm that they were appended to their stream."""

    def __init__(self, stream: str, records: int, reason: str) -> None:
        self.stream = stream
        self.records = records
        self.reason = reason
        super().__init__(f"{records} records for stream {stream} were not appended: {reason}")


class StreamNameError(SinkError, ArgumentError):
    """A stream name is invalid."""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__(
            f"invalid stream name {name[:200]!r}: use at most 200 letters, digits, '.', '-' and '_', "
            "starting with a letter or a digit"
        )


class ConsumerNameError(SinkError, ArgumentError):
    """The name of a stream consumer is invalid."""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__(
            f"invalid consumer name {name[:200]!r}: use at most 200 letters, digits, '.', '-' and '_'"
        )


class LogInUseError(SinkError):
    """Another writer has the log open."""

    def __init__(self, folder: str, holder: str) -> None:
        self.folder = folder
        self.holder = holder
        super().__init__(
            f"log {folder} is already being written by {holder}; stop it, or send it the records"
        )


class LogWriteError(SinkError):
    """Writing records to the log's files failed. The append is atomic: it is stored whole or not at all."""

    def __init__(self, folder: str, error: OSError) -> None:
        self.folder = folder
        self.errno = error.errno
        todo = "free some disk space" if error.errno == ENOSPC else "check the disk"
        super().__init__(f"log {folder} cannot be written: {error.strerror or error}; {todo}")


class CorruptSegmentError(WorkerError, OperationalError):
    """A log segment is corrupt. `position` is the byte offset of the damaged frame."""

    def __init__(self, file: str, position: int, fault: str) -> None:
        self.file = file
        self.position = position
        self.fault = fault
        super().__init__(f"{file} is damaged at byte {position}: {fault}")


class NewerSegmentError(CorruptSegmentError):
    """A log segment was written by a newer release. It is not necessarily corrupt."""


class RecordsGoneError(WorkerError, OperationalError):
    """Retention has deleted the requested records from a log. `first` is the oldest remaining offset."""

    def __init__(self, folder: str, offset: int, first: int) -> None:
        self.folder = folder
        self.offset = offset
        self.first = first
        super().__init__(
            f"log {folder} now starts at record {first}; {first - offset} earlier records were deleted"
        )


class BrokenPartitionsError(SourceError):
    """Two or more partitions of a source could not be read to the end. `reasons` holds each error message."""

    def __init__(self, errors: Sequence[SourceError]) -> None:
        first = errors[0]
        super().__init__(first.partition, first.offset, first.reason, is_deleted=first.is_deleted)
        self.reasons = [str(error) for error in errors]
        self.args = (f"{len(errors)} partitions could not be read to their end; first {first}",)


class UnusableDataError(WorkerError, DataError):
    """Too many records of a stream are unusable for training.

    Attributes:
        records: The number of records checked.
        unusable: How many of them were unusable.
        reason: The most common reason.
        count: Its number of records.
        value: Their most common offending value.
    """

    def __init__(
        self,
        *,
        records: int,
        unusable: int,
        max_share: float,
        reason: str,
        count: int,
        value: str | None,
        advice: str,
    ) -> None:
        self.records = records
        self.unusable = unusable
        self.reason = reason
        self.count = count
        self.value = value
        self.advice = advice
        example = "" if value is None else f", such as {value!r}"
        super().__init__(
            f"{unusable:,} of {records:,} records cannot be used, more than the {max_share:.0%} that "
            f"train.max_unusable allows\n  - {count:,} × {reason}{example}\nto fix it, {advice}; or "
            "raise train.max_unusable to train on the other records"
        )
