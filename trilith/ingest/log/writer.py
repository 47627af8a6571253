"""The log writer, which makes the appends of many threads durable with one sync (group commit)."""

from __future__ import annotations

import logging
import os
import secrets
import threading
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.base.contexts import CloseOnExit
from trilith.base.crash_points import crash_point
from trilith.base.private_files import PRIVATE_FOLDER
from trilith.base.system import sync_file
from trilith.ingest.arrow import table_to_batch
from trilith.ingest.errors import CorruptSegmentError, LogWriteError, RecordsError, SinkError
from trilith.ingest.log import local_writers
from trilith.ingest.log.active_segment import ActiveSegment
from trilith.ingest.log.frame import MOST_FRAME_BYTES
from trilith.ingest.log.group_commit import GroupCommitQueue
from trilith.ingest.log.lease import LogLease
from trilith.ingest.log.producers import NO_FINGERPRINT, AppendId, Producer, RecentAppends
from trilith.ingest.log.records import cast_null_columns, to_storage_format
from trilith.ingest.log.recovery import find_valid_tail
from trilith.ingest.log.retention import (
    FullSegment,
    Retention,
    committed_offsets,
    removable_segments,
)
from trilith.ingest.log.segment import DRAFTS, list_segments, read_header, segment_at
from trilith.ingest.log.watermark import Watermark, WatermarkFile

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from trilith.base.clock import Clock
    from trilith.ingest.log.active_segment import Merged
    from trilith.ingest.log.segment import Segment

logger = logging.getLogger(__name__)

# The size limit of a group commit. A larger group would delay its first append.
_MOST_GROUP_BYTES = 16 << 20
# Small appends with the same schema are merged into frames of up to this many records.
_MOST_MERGED_RECORDS = 16_384
MOST_APPEND_BYTES = MOST_FRAME_BYTES // 4
_MOST_NAME_CHARS = 200
# Rejected producers retry within this time.
_AGAIN_S = 5.0
# Every segment starts with the producer list, so thousands of short-lived clients must not accumulate.
_MOST_PRODUCERS = 20_000
# The prefix of producers that stand for one request. They never displace other producers from the list.
SINGLE_USE = "@once/"


@dataclass(frozen=True, slots=True)
class LogSettings:
    """The settings for writing an event log.

    segment_bytes: The file size at which a new segment is started.
    producers_s: How long a producer's last sequence number is kept to detect duplicates.
    sync_every_s: If set, appends return before they are durable, and a machine crash can lose this many
        seconds of data. If None, appends return once they are durable.
    """

    segment_bytes: int = 64 << 20
    sync_every_s: float | None = None
    retention: Retention = field(default_factory=partial(Retention, age_s=None))
    producers_s: float = 7 * 86_400.0


@dataclass(slots=True, eq=False)
class _Append:
    """A queued append. The thread that writes its group sets the last three fields.

    error: Why its group was not written. rejection: Why this append alone was left out.
    """

    records: pa.RecordBatch
    n_bytes: int
    identity: AppendId
    is_new: bool = False
    error: SinkError | None = None
    rejection: RecordsError | None = None


@dataclass(slots=True, eq=False)
class _ExclusiveTask:
    """Queued work other than an append, which runs in a group of its own."""

    do: Callable[[], None]
    error: SinkError | None = None


@dataclass(slots=True, eq=False)
class _MergeGroup:
    """Appends that form one log entry. `appends` identifies those that have a producer."""

    batches: list[pa.RecordBatch]
    appends: list[AppendId]
    rows: int = 0

    def merge(self) -> Merged:
        if len(self.batches) == 1:
            return self.batches[0], self.appends
        return table_to_batch(pa.Table.from_batches(self.batches)), self.appends


class LogWriter(CloseOnExit):
    """The single writer of a log. Thread-safe.

    The first waiting thread writes the appends of all waiting threads, and syncs once for all of them. Syncs,
    heartbeats, retention and closing pass through the same queue, so only one thread at a time changes the state.
    """

    def __init__(self, folder: Path, clock: Clock, settings: LogSettings | None = None) -> None:
        """Create an event log, or open and recover an existing one.

        1. Lock the log against other writers.
        2. Read the newest segment up to its last valid entry, and truncate any incomplete write.
        3. Sync the remaining entries, or create the first segment.
        4. Advance the high watermark, which makes those entries visible to readers.

        A crash during these steps changes no record that was read. Raises LogInUseError, LogWriteError, or
        CorruptSegmentError if the start of the newest segment is unreadable.
        """
        self.folder = folder
        self._clock = clock
        self._settings = settings or LogSettings()
        self._commit_queue: GroupCommitQueue[_Append | _ExclusiveTask] = GroupCommitQueue(
            _group_size, self._run_commit_group
        )
        self._is_closed = False
        self._producers: dict[str, Producer] = {}
        self._recent = RecentAppends()
        # The offset after the last written record. `_durable_end`, which _publish() sets, is the part that readers see.
        self._end = 0
        self._heartbeat_count = 0
        # After a disk error, no heartbeat is written until this monotonic time, by which producers have retried.
        self._rejected_until_s = 0.0

        try:
            folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
            crash_point("log_open.lease")
            self._lease = LogLease(folder)
        except OSError as error:
            raise LogWriteError(str(folder), error) from error
        try:
            self._watermark_file = WatermarkFile(folder, writable=True)
            self._watermark_file.write_heartbeat(0)
            self._active = self._open_active_segment()
            crash_point("log_open.publish")
            self._publish()
            self._watermark_file.sync()
        except BaseException as error:
            self._lease.release()
            if isinstance(error, OSError):
                raise LogWriteError(str(folder), error) from error
            raise

        local_writers.register_writer(self.identity)
        self._closing = threading.Event()
        self._sync_thread: threading.Thread | None = None
        if self._settings.sync_every_s is not None:
            self._sync_thread = threading.Thread(
                target=self._run_sync_loop, name="log-sync", daemon=True
            )
            self._sync_thread.start()

    def _open_active_segment(self) -> ActiveSegment:
        """Recover the writer's state from the newest segment, and return the segment to append to."""
        for draft in self.folder.glob(DRAFTS):
            draft.unlink()
        segments = list_segments(self.folder)
        self._full_segments = [
            _describe_full_segment(segment, after) for segment, after in pairwise(segments)
        ]
        if not segments:
            self.identity = secrets.token_hex(6)
            return self._create_segment()

        newest = segments[-1]
        fd = os.open(newest.path, os.O_RDWR | os.O_CLOEXEC)
        try:
            size = os.fstat(fd).st_size
            tail = find_valid_tail(fd, newest, size, self._watermark_file.read())
            if tail.position < size:
                logger.info("%s: removed %d torn bytes", newest.path, size - tail.position)
                crash_point("log_open.truncate")
                os.ftruncate(fd, tail.position)
            crash_point("log_open.sync")
            sync_file(fd)

            self.identity = tail.identity
            self._producers = tail.producers
            self._recent = tail.recent
            self._end = tail.end
            if not tail.is_damaged:
                newest.index.write_bytes(tail.index)
                return ActiveSegment(newest, fd, tail.position, tail.indexed_at)
        except BaseException:
            os.close(fd)
            raise

        # A damaged segment takes no more appends.
        os.close(fd)
        self._full_segments.append(FullSegment(newest.first, self._end, size, self._clock.now_us()))
        return self._create_segment()

    @property
    def end_offset(self) -> int:
        """The offset after the last durable record."""
        return self._durable_end

    def last_sequence(self, producer: str) -> int:
        """Return a producer's last sequence number, or 0 if it is new or expired (settings.producers_s)."""
        known = self._producers.get(producer)
        return 0 if known is None else known.sequence

    def append(
        self,
        records: pa.RecordBatch,
        producer: str = "",
        sequence: int = 0,
        fingerprint: int = NO_FINGERPRINT,
    ) -> bool:
        """Append records atomically, and return once they are durable (or written; see LogSettings).

        A producer's sequence numbers start at 1 and increase. Returns False for a duplicate, whose number is
        not above the last. Without a producer, duplicates are not detected. Raises RecordsError for invalid
        records, or LogWriteError. After an error, the call may be retried. Nothing was appended, unless only
        the update of the high watermark failed. A retry is then a duplicate.

        fingerprint: A hash of the request (producers.py). With it, an append whose number is not above the last
            raises RecordsError, unless the log remembers the same fingerprint.
        """
        if producer and not 0 < sequence < 1 << 63:
            raise RecordsError(
                f"sequence {sequence} of producer {producer!r} is out of range; use 1 to 2^63 - 1"
            )
        if len(producer) > _MOST_NAME_CHARS:
            raise RecordsError(f"a producer's name must have at most {_MOST_NAME_CHARS} characters")

        records = to_storage_format(records)
        n_bytes = records.nbytes
        if n_bytes > MOST_APPEND_BYTES:
            raise RecordsError(
                f"the append has {n_bytes:,} bytes, over the limit of {MOST_APPEND_BYTES:,}; "
                "send smaller batches"
            )

        request = _Append(records, n_bytes, AppendId(producer, sequence, fingerprint))
        self._commit_queue.submit(request)
        failure = request.error or request.rejection
        if failure is not None:
            raise failure
        return request.is_new

    def _run_commit_group(self, group: Sequence[_Append | _ExclusiveTask]) -> None:
        # The waiting threads get this error if any other exception, such as KeyboardInterrupt, ends the call.
        failure: SinkError | None = SinkError("the write was interrupted; try again")
        try:
            if isinstance(group[0], _ExclusiveTask):
                group[0].do()
            else:
                self._commit([request for request in group if isinstance(request, _Append)])
            failure = None
        except OSError as error:
            failure = LogWriteError(str(self.folder), error)
            self._rejected_until_s = self._clock.monotonic_s() + _AGAIN_S
        except SinkError as error:
            failure = error
        finally:
            for request in group:
                request.error = failure

    def _commit(self, group: Sequence[_Append]) -> None:
        """Write a group of appends to the log, starting a new segment if the current one is full.

        1. Write the records.
        2. Sync them to disk.
        3. Advance the high watermark, which makes them visible to readers.

        With `sync_every_s`, steps 2 and 3 are left to sync(). After an error in step 1 or 2, none of the appends
        is in the log. After an error in step 3, all are, and the next update of the watermark makes them visible.
        After a crash, some or all may be in the log, but no reader has seen an append that was not durable.
        """
        if self._is_closed:
            raise SinkError(f"log {self.folder} is closed")
        is_segment_full = self._active.position >= self._settings.segment_bytes
        # A segment is named by its first offset, so it needs a record before another can follow it.
        if is_segment_full and self._end > self._first_offset:
            self._roll_segment()

        now_us = self._clock.now_us()
        # `_producers` changes only after the write has succeeded.
        updated_producers = self._mark_new_appends(group, now_us)
        new_requests = [request for request in group if request.is_new]
        parts = _merge_appends(new_requests)
        if not parts:
            return

        position_before = self._active.position
        crash_point("log_append.write")
        end = self._active.write(parts, self._end, now_us)
        if self._settings.sync_every_s is None:
            try:
                crash_point("log_append.sync")
                self._active.sync()
            except OSError:
                self._active.truncate(position_before)
                raise

        self._producers.update(updated_producers)
        for request in new_requests:
            self._recent.add(request.identity)
        self._end = end
        if self._settings.sync_every_s is None:
            crash_point("log_append.publish")
            self._publish()

    def _mark_new_appends(self, group: Sequence[_Append], now_us: int) -> dict[str, Producer]:
        """Tell new appends from duplicates, also within the group. Return the producers of the new ones."""
        updated_producers: dict[str, Producer] = {}
        for request in group:
            name, sequence, fingerprint = request.identity
            last = updated_producers.get(name) or self._producers.get(name)
            if last is None or sequence > last.sequence:
                request.is_new = True
                if name:
                    updated_producers[name] = Producer(sequence, now_us, fingerprint)
            elif not self._recent.is_retry(request.identity, last):
                request.rejection = RecordsError(
                    f"producer {name!r} has already reached sequence {last.sequence}, and this request with "
                    f"sequence {sequence} is no retry of a recent one; nothing was appended. Give the producer "
                    f"a new name at each start, or continue with sequence {last.sequence + 1}"
                )
        return updated_producers

    @property
    def _first_offset(self) -> int:
        return self._active.segment.first

    def _publish(self) -> None:
        """Make all written records visible to readers. They must be durable."""
        self._watermark_file.write(Watermark(self._first_offset, self._active.position, self._end))
        self._durable_end = self._end
        local_writers.wake_readers(self.identity)

    def _roll_segment(self) -> None:
        """Sync and close the active segment, start the next one, and apply retention."""
        full = self._active
        now_us = self._clock.now_us()
        full.sync()
        self._publish()

        # Keep the most recent producers. Single-use ones sort first, so they are the first to be dropped.
        oldest_us = now_us - int(self._settings.producers_s * 1e6)
        ranked = sorted(self._producers.items(), key=_keep_priority)
        self._producers = {
            name: producer
            for name, producer in ranked[-_MOST_PRODUCERS:]
            if producer.seen_us >= oldest_us
        }

        self._active = self._create_segment()
        full.close()
        self._full_segments.append(
            FullSegment(full.segment.first, self._end, full.position, now_us)
        )
        self._remove_old_segments()

    def _create_segment(self) -> ActiveSegment:
        return ActiveSegment.create(
            self.folder, self.identity, self._producers, self._end, self._clock.now_us()
        )

    def sync(self) -> None:
        """Make all appended records durable and readable (see sync_every_s). Raises LogWriteError."""
        self._run_exclusively(self._sync)

    def _sync(self) -> None:
        if not self._is_closed and self._durable_end < self._end:
            self._active.sync()
            self._publish()

    def _run_sync_loop(self) -> None:
        while not self._closing.wait(self._settings.sync_every_s):
            try:
                self.sync()
            except LogWriteError as error:
                logger.error("%s", error)  # noqa: TRY400  # the error says it all

    def write_heartbeat(self) -> None:
        """Write a heartbeat, which tells readers that all records are visible and appends are working.

        Once started, heartbeats must continue. The call blocks if the disk hangs, and writes no heartbeat
        while appends fail or await a sync. Raises LogWriteError.
        """
        self._run_exclusively(self._write_heartbeat)

    def _write_heartbeat(self) -> None:
        is_all_durable = self._durable_end == self._end
        if is_all_durable and self._clock.monotonic_s() >= self._rejected_until_s:
            self._heartbeat_count += 1
            self._watermark_file.write_heartbeat(self._heartbeat_count)

    def apply_retention(self) -> None:
        """Delete the segments that exceed settings.retention and that no consumer needs.

        This also runs whenever a segment fills up. Raises LogWriteError.
        """
        self._run_exclusively(self._remove_old_segments)

    def _remove_old_segments(self) -> None:
        """Delete the oldest segments first, so that a crash leaves no gap."""
        needed = min(committed_offsets(self.folder).values(), default=self._end)
        for expired in removable_segments(
            self._full_segments,
            self._active.position,
            self._settings.retention,
            needed,
            self._clock.now_us(),
        ):
            segment = segment_at(self.folder, expired.first)
            segment.path.unlink(missing_ok=True)
            segment.index.unlink(missing_ok=True)
            self._full_segments.remove(expired)
            logger.info("deleted %s; the log now starts at record %d", segment.path, expired.end)

    def _run_exclusively(self, do: Callable[[], None]) -> None:
        task = _ExclusiveTask(do)
        self._commit_queue.submit(task)
        if task.error is not None:
            raise task.error

    def close(self) -> None:
        """Sync and unlock the log. Appends in flight finish, and later ones fail. Idempotent."""
        if self._sync_thread is not None:
            self._closing.set()
            self._sync_thread.join()
        self._run_exclusively(self._close)

    def _close(self) -> None:
        if self._is_closed:
            return
        try:
            self._sync()
            self._watermark_file.sync()
        finally:
            self._is_closed = True
            local_writers.unregister_writer(self.identity)
            self._active.close()
            self._watermark_file.close()
            self._lease.release()


def _keep_priority(entry: tuple[str, Producer]) -> tuple[bool, int]:
    """Return a sort key that puts single-use producers first, and otherwise the least recently seen."""
    name, producer = entry
    return not name.startswith(SINGLE_USE), producer.seen_us


def _describe_full_segment(segment: Segment, after: Segment) -> FullSegment:
    """Describe a closed segment. Its last write time is taken as the time at which the next one, `after`, began."""
    try:
        newest_us = read_header(after).written_us
    except CorruptSegmentError:  # readers report the corruption
        newest_us = after.path.stat().st_mtime_ns // 1_000
    return FullSegment(segment.first, after.first, segment.path.stat().st_size, newest_us)


def _group_size(waiting: Sequence[_Append | _ExclusiveTask]) -> int:
    """Return how many waiting requests form the next group. An exclusive task runs alone."""
    count = 0
    size = 0
    for request in waiting:
        if isinstance(request, _ExclusiveTask) or size >= _MOST_GROUP_BYTES:
            break
        count += 1
        size += request.n_bytes
    return max(1, count)


def _merge_appends(appends: Sequence[_Append]) -> list[Merged]:
    """Merge consecutive appends that have the same columns, so that they are written as one log entry."""
    groups: list[_MergeGroup] = []
    for request in appends:
        count = request.records.num_rows
        # `records` stays None if the append cannot take the last group's schema.
        records = None
        if groups:
            records = cast_null_columns(request.records, groups[-1].batches[0].schema)
        if records is None or groups[-1].rows + count > _MOST_MERGED_RECORDS:
            groups.append(_MergeGroup(batches=[], appends=[]))
            records = request.records

        group = groups[-1]
        group.rows += count
        group.batches.append(records)
        if request.identity.producer:
            group.appends.append(request.identity)
    return [group.merge() for group in groups]
