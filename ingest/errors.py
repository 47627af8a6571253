"""Errors of sources, sinks, the event log and the joiner."""

from __future__ import annotations

from errno import ENOSPC
from typing import TYPE_CHECKING

from trilith.base.errors import PortableError
from trilith.ps.stream import title_of

if TYPE_CHECKING:
    from collections.abc import Sequence


class WorkerError(PortableError):
    """The base of all errors of this package."""


class SourceSpecError(WorkerError):
    """Settings of a source that cannot work; the message says what to change."""


class JoinSpecError(WorkerError):
    """Settings of a joiner that cannot work; the message says what to change."""


class JoinStoreError(WorkerError):
    """The state of a joiner cannot be read or written; the message says what to do."""


class SourceError(WorkerError):
    """A source cannot be read from an offset of a partition on."""

    def __init__(self, partition: str, offset: int, reason: str) -> None:
        self.partition = partition
        self.offset = offset
        self.reason = reason
        super().__init__(f"{title_of(partition)} at record {offset}: {reason}")


class MovedError(SourceError):
    """Under the path of a file there is none any more, or another one."""


class CutShortError(SourceError):
    """A file holds fewer records than have been read of it: somebody cut off its end."""

    def __init__(self, partition: str, offset: int, file: str, records: int) -> None:
        self.records = records
        super().__init__(
            partition,
            offset,
            f"{file} holds only {records} records, and more were learned from it: it was cut short. Until it "
            "is longer than it was, nothing that is appended is learned; write to a new file instead",
        )


class SinkError(WorkerError):
    """Records cannot be appended to a stream; the message says what to do."""


class RecordsError(SinkError):
    """Records that no stream can hold; nothing was appended."""


class EventsStartError(WorkerError):
    """The events service cannot listen; the message says why."""


class AppendError(SinkError):
    """Records that were given to a client, and are not in their stream as far as it knows."""

    def __init__(self, stream: str, records: int, reason: str) -> None:
        self.stream = stream
        self.records = records
        self.reason = reason
        super().__init__(f"{records} records for stream {stream} were not appended: {reason}")


class StreamNameError(SinkError):
    """A name that no stream can have."""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__(
            f"{name[:200]!r} cannot be the name of a stream: use letters, digits, '.', '-' and '_', at most 200, "
            "a letter or a digit first"
        )


class ConsumerNameError(SinkError):
    """A name that no consumer of a stream can have."""

    def __init__(self, name: str) -> None:
        self.name = name
        super().__init__(
            f"consumer {name[:200]!r}: use letters, digits, '.', '-' and '_', at most 200 of them"
        )


class LogInUseError(SinkError):
    """Another writer has the log open."""

    def __init__(self, folder: str, holder: str) -> None:
        self.folder = folder
        self.holder = holder
        super().__init__(
            f"log {folder} is written by {holder}; one writer at a time: stop it, or send it the records"
        )


class LogWriteError(SinkError):
    """The operating system refused to store records; none of them is in the log, or all are after a retry."""

    def __init__(self, folder: str, error: OSError) -> None:
        self.folder = folder
        self.errno = error.errno
        todo = "free some space" if error.errno == ENOSPC else "see to it"
        super().__init__(f"log {folder} cannot be written: {error.strerror or error}; {todo}")


class CorruptSegmentError(WorkerError):
    """A segment of a log has bytes that were not written there. position: of the damaged frame, in bytes."""

    def __init__(self, file: str, position: int, fault: str) -> None:
        self.file = file
        self.position = position
        self.fault = fault
        super().__init__(f"{file} is damaged at byte {position}: {fault}")


class NewerSegmentError(CorruptSegmentError):
    """A segment was written by a newer program, and may be in order."""


class RecordsGoneError(WorkerError):
    """A log no longer has the records from an offset on: retention has deleted them. first: the oldest left."""

    def __init__(self, folder: str, offset: int, first: int) -> None:
        self.folder = folder
        self.offset = offset
        self.first = first
        super().__init__(
            f"log {folder} begins with record {first}; {first - offset} before it have been deleted"
        )


class BrokenPartitionsError(SourceError):
    """Several partitions could not be read to their end. reasons: why, at least two."""

    def __init__(self, errors: Sequence[SourceError]) -> None:
        first = errors[0]
        super().__init__(first.partition, first.offset, first.reason)
        self.reasons = [str(error) for error in errors]
        self.args = (f"{len(errors)} partitions could not be read to their end; first {first}",)


class UnusableDataError(WorkerError):
    """Too much of a stream cannot be learned from.

    records, unusable: of the records that were judged, how many were of no use; max_share: how many may be.
    reason: the commonest, of `count` of them; value: what most of these had. advice: what to change.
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
        mostly = "" if value is None else f", mostly {value!r}"
        super().__init__(
            f"{unusable:,} of {records:,} records cannot be used, more than the {max_share:.0%} "
            f"that train.max_unusable allows\n  - {count:,} × {reason}{mostly}\nto mend it, {advice}; or "
            "learn from the others with --keep-going"
        )
