"""The part of one file that has been read, and the check that it is unchanged (docs/design/sources.md#changed-files)."""

from __future__ import annotations

import threading
from bisect import bisect_left
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING

from trilith.ingest.errors import ChangedFileError, MovedError, SourceError
from trilith.ingest.sources.changes.repeated_records import HASH, SAMPLED_RECORDS, record_hashes
from trilith.ingest.sources.file_access.content import BrokenStreamError, TextContent, read_error
from trilith.ingest.sources.file_access.digest import ContentDigest
from trilith.ingest.sources.file_access.files import READ_ERRORS, is_local
from trilith.ingest.sources.file_access.fingerprint import WRITTEN_ONCE
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.file_access.stamps import read_stamp
from trilith.ingest.stream.closing import close_stream
from trilith.ingest.stream.file_marks import FileMark, hash_path

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import pyarrow as pa

    from trilith.ingest.sources.changes.compared_records import ParsedFile
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.ingest.sources.file_access.stamps import FileStamp
    from trilith.ingest.stream.events import EventChunk

# The reader of a Parquet or Arrow file may need only a few of its columns, so a remote file is not downloaded whole
# for its hash. The file's fingerprint has its size and its end, which change with almost any edit.
_MOST_DOWNLOADED_BYTES = 64 << 20
# Without this limit, the marks that training has not reached yet could pile up.
_MOST_MARKS = 256
_SAMPLE_BYTES = SAMPLED_RECORDS * HASH.itemsize


class ReadProgress:
    """The marks of one file, from the one that training has reached to the furthest that was read. Thread-safe.

    Reading is ahead of training, so each chunk leaves a mark, and a checkpoint gets the first that covers its offset.
    """

    def __init__(
        self,
        columns: Sequence[str],
        saved: FileMark | None = None,
        parsed: ParsedFile | None = None,
    ) -> None:
        """Start from the mark of an earlier run, if there is one. Records are sampled by their values in `columns`.

        parsed: The file's chunks, which the first read uses if the file is unchanged.
        """
        self._parsed = parsed
        self._marks = [] if saved is None else [saved]
        self._columns = saved.columns if saved and saved.columns else tuple(columns)
        self._head = b"" if saved is None else saved.head
        # The file's records up to which each sample has been taken.
        self._head_end = saved.records if saved and saved.head else 0
        self._tail_end = saved.records if saved and saved.tail else 0

        self._digest = ContentDigest()
        # The file's metadata when it was last known to match the marks.
        self._stamp: FileStamp | None = None
        # A long check must not block mark_at(), so it has its own lock.
        self._lock = threading.Lock()
        self._check_lock = threading.Lock()

    @property
    def records(self) -> int:
        """The number of records that have been read."""
        with self._lock:
            return self._marks[-1].records if self._marks else 0

    def mark_at(self, records: int) -> FileMark | None:
        """Return the mark for a model that has trained on this many records, and forget earlier marks."""
        with self._lock:
            marks = self._marks
            if not marks:
                return None
            index = min(bisect_left(marks, records, key=attrgetter("records")), len(marks) - 1)
            mark = marks[index]
            if mark.records > records:
                # Another file may hold the untrained records, so the samples must not include them.
                tail = marks[index - 1].tail if index else b""
                mark = mark._replace(head=mark.head[: records * HASH.itemsize], tail=tail)
            del marks[: max(index - 1, 0)]
            return mark

    def check_unchanged(self, file: DataFile) -> None:
        """Raise ChangedFileError unless the file still begins with the bytes that were read. Raises SourceError."""
        with self._check_lock:
            stamp = read_stamp(file)
            with self._lock:
                furthest = self._marks[-1] if self._marks else None

            if furthest is None:
                if stamp != self._stamp:
                    self._digest = ContentDigest()
            elif stamp.digest == 0 or stamp.digest != furthest.stamp:
                if self._is_followed_on(file, stamp):
                    return  # the marks keep their old stamp, so that the next run checks every byte
                self._digest = _verified_digest(file, furthest)
                with self._lock:
                    self._marks = [mark._replace(stamp=stamp.digest) for mark in self._marks]
            self._stamp = stamp

    def _is_followed_on(self, file: DataFile, stamp: FileStamp) -> bool:
        """Return whether a followed file has grown in place, by the test that applies while the file stays open.

        Such a file is opened again whenever the job finds a new file, and hashing all of it each time would be slow.
        """
        if file.bookmarks is None or self._stamp is None or not is_local(file):
            return False
        position, recent = self._digest.recent_bytes()
        if not recent or not stamp.is_continuation_of(self._stamp, is_known=True):
            return False
        with suppress(*READ_ERRORS), file.open() as raw:
            raw.seek(position)
            return raw.read(len(recent)) == recent
        return False

    def read(self, reader: Reader, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Yield a partition's chunks, and add their marks. Call check_unchanged() first."""
        part = FilePart.from_name(file.partition)
        if begin and part.first == 0 and self._columns and not self.records:
            self._sample_head_again(reader, file)

        digest = self._digest
        stamp = self._stamp
        chunks = self._take_parsed(file, begin) or reader.read(replace(file, digest=digest), begin)
        # The merge may open a file many times, and hashing a large one is slow.
        is_hashed = (
            stamp is not None and 0 < stamp.size_bytes == digest.position and file.bookmarks is None
        )
        end = begin
        # The chunks that hold the latest SAMPLED_RECORDS rows.
        latest: list[EventChunk] = []

        def add_mark() -> None:
            nonlocal is_hashed
            records = part.records_read(end) if end else 0
            if records <= self.records:
                return

            hashed = None if digest.has_reader else self._hash_of_whole_file(stamp)
            if hashed is None:
                if not digest.has_reader and not is_hashed:
                    _hash_file(file, digest)
                    is_hashed = True
                hashed = digest.of_records()
            self._add_mark(file, records, hashed, 0 if stamp is None else stamp.digest)

        try:
            for chunk in chunks:
                end = chunk.span.end
                if chunk.is_idle_marker:
                    add_mark()
                    self._sample_tail(file, part, latest)
                    latest = []
                else:
                    self._sample_head(file, part, chunk)
                    add_mark()
                    is_short = len(chunk.offsets) < SAMPLED_RECORDS
                    latest = [*latest[-1:], chunk] if is_short else [chunk]
                yield chunk
            add_mark()
            self._sample_tail(file, part, latest)
        except SourceError:
            if read_stamp(file) == stamp:  # the file is damaged, and was not rewritten
                self._forget_last_block()
            raise
        finally:
            close_stream(chunks)

    def _take_parsed(self, file: DataFile, begin: int) -> Iterator[EventChunk] | None:
        """Return the chunks that were parsed in advance, if the reader would yield the same ones."""
        parsed, self._parsed = self._parsed, None
        if parsed is None or parsed.stamp != self._stamp or parsed.stamp.digest == 0:
            return None
        is_read_whole = begin == 0 and FilePart.from_name(file.partition).is_whole_file
        return iter(parsed.chunks) if is_read_whole and file.bookmarks is None else None

    def _hash_of_whole_file(self, stamp: FileStamp | None) -> tuple[int, int] | None:
        """Return the length and the hash in the latest mark, if they cover all of the file with this stamp."""
        with self._lock:
            if stamp is None or not self._marks:
                return None
            mark = self._marks[-1]
        is_whole = mark.stamp == stamp.digest and mark.length == stamp.size_bytes
        return (mark.length, mark.digest) if is_whole else None

    def _add_mark(self, file: DataFile, records: int, hashed: tuple[int, int], stamp: int) -> None:
        length, value = hashed
        with self._lock:
            marks = self._marks
            if marks and marks[-1].records >= records:
                return  # another reader was faster
            tail = marks[-1].tail if marks else b""
            path = hash_path(file.path)
            marks.append(
                FileMark(records, length, value, stamp, self._columns, self._head, tail, path)
            )
            if len(marks) > _MOST_MARKS:
                del marks[1 : _MOST_MARKS // 2 : 2]

    def _forget_last_block(self) -> None:
        """Exclude the block in which a file is damaged from the marks, so that an intact copy may replace the file."""
        with self._lock:
            marks = self._marks
            earlier = [mark for mark in marks if mark.length < marks[-1].length]
            length, digest = ContentDigest().of_records()
            if earlier:
                length, digest = earlier[-1].length, earlier[-1].digest
            shortened = [
                mark._replace(length=length, digest=digest) for mark in marks[len(earlier) :]
            ]
            self._marks = [*earlier, *shortened]

    def _sample_head(self, file: DataFile, part: FilePart, chunk: EventChunk) -> None:
        """Add a chunk's records to the sample of the first records, if they continue it."""
        with self._lock:
            missing = SAMPLED_RECORDS - len(self._head) // HASH.itemsize
            if missing and part.first + chunk.span.begin == self._head_end:
                self._head += self._sample(file, chunk.columns.slice(0, missing))
                self._head_end = part.first + chunk.span.end

    def _sample_head_again(self, reader: Reader, file: DataFile) -> None:
        """Sample the first records of a file that was begun without a mark."""
        chunks = reader.read(file, 0)
        try:
            if (first := next(chunks, None)) is not None:
                self._sample_head(file, FilePart(file.partition), first)
        finally:
            close_stream(chunks)

    def _sample_tail(self, file: DataFile, part: FilePart, chunks: Sequence[EventChunk]) -> None:
        """Add the new records of the chunks that end the file to the sample of its last records."""
        with self._lock:
            for chunk in chunks:
                sampled_rows = int(chunk.offsets.searchsorted(self._tail_end - part.first))
                first_row = max(sampled_rows, len(chunk.offsets) - SAMPLED_RECORDS)
                if sample := self._sample(file, chunk.columns.slice(first_row)):
                    mark = self._marks[-1]
                    self._marks[-1] = mark._replace(tail=(mark.tail + sample)[-_SAMPLE_BYTES:])
                    self._tail_end = part.first + chunk.span.end

    def _sample(self, file: DataFile, rows: pa.RecordBatch) -> bytes:
        if not self._columns or not rows.num_rows:
            return b""
        return record_hashes(file.complete(rows), self._columns).tobytes()


def _verified_digest(file: DataFile, mark: FileMark) -> ContentDigest:
    """Hash the part of a file that a mark covers. Raises ChangedFileError if it differs, or another SourceError."""
    digest = ContentDigest()
    try:
        with TextContent(replace(file, bookmarks=None)) as content:
            for block in content.read_bytes():
                digest.add(digest.position, block[: mark.length - digest.position])
                if digest.position == mark.length:
                    break
    except BrokenStreamError as error:
        raise read_error(file, 0, error) from error

    is_shorter = digest.position < mark.length
    if is_shorter or digest.of_all_bytes() != mark.digest:
        raise ChangedFileError(file.partition, str(file), is_shorter=is_shorter)
    return digest


def _hash_file(file: DataFile, digest: ContentDigest) -> None:
    """Add the bytes of a file whose reader does not add them. That reader reports any damage."""
    position = 0
    is_limited = False
    with (
        suppress(BrokenStreamError, MovedError),
        TextContent(replace(file, bookmarks=None)) as content,
    ):
        for block in content.read_bytes():
            if position == 0:
                is_limited = block.startswith(WRITTEN_ONCE) and not is_local(file)
            digest.add(position, block)
            position += len(block)
            if is_limited and digest.position >= _MOST_DOWNLOADED_BYTES:
                break
