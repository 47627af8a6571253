"""The joiner's durable state in LMDB. Each commit is one transaction.

Events are stored in groups (segments) under three key prefixes: impression columns ("p", Arrow IPC), their
keys and times ("k"), and actions ("a"). Each commit adds a piece to the open segment, and many pieces are
merged when it is full. A piece of columns is cut into slices, whose keys end with their range of rows, so that
a late action reads little. Other keys hold the JoinState ("s"), the latest examples ("x"), and the latest event
time of a deleted key or action ("f"). The actions that have no outcome yet are saved apart (waiting_actions.py).

The key of a piece is its prefix, its segment number and its `part`, which is the number of the commit since the store
was opened, or 0 for a merged piece. A slice's key adds its first row within the piece and its row count. All these
numbers are big-endian, so the keys of a segment sort in the order of its rows.
"""

from __future__ import annotations

import fcntl
import os
import struct
import tempfile
from bisect import bisect_left
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from typing import IO, TYPE_CHECKING, Any, Self

import msgpack
import numpy as np
import pyarrow as pa
from xxhash import xxh3_64_digest

from trilith.base.private_files import PRIVATE_FILE, PRIVATE_FOLDER
from trilith.ingest.arrow import arrow_array, concat_batches, split_batch, without_view_types
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner.database import Database, keys_between
from trilith.ingest.joiner.records import (
    AFTER_ALL,
    BEFORE_ALL,
    JoinCounts,
    NewActions,
    NewImpressions,
    TicketedActions,
)
from trilith.ingest.joiner.spec import REQUEST
from trilith.ingest.joiner.waiting_actions import read_waiting_actions, save_waiting_actions
from trilith.migrations.joiner import migrate_state

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.base.arrays import I32, I64, Bool
    from trilith.ingest.joiner.joiner import JoinStepResult
    from trilith.ps.stream import Positions

_VERSION = 5
# Added to the saved time of a candidate that waits for a report, which moves it past all valid times.
_HELD_US = AFTER_ALL - BEFORE_ALL
_PAYLOAD = b"p"
_KEYS = b"k"
_ACTIONS = b"a"
_STATE = b"s"
_EXAMPLES = b"x"
_FORGOTTEN = b"f"
_DATA = "data.mdb"
# A file with the last sequence number that reached all sinks. It is not synced, because sinks ignore a repeat.
_APPENDED = "appended"
_SEQUENCE = struct.Struct(">Q")
# A piece's (segment, part), or a slice's (first row, row count). _LAST is the largest value of each.
_PLACE = struct.Struct(">II")
_LAST = 0xFFFFFFFF
# The stored records of the prefixes "k" and "a". `low` and `high` are the two hashes of a join key.
_KEY = np.dtype([("low", "<u8"), ("high", "<u8"), ("shown_us", "<i8")])
_ACTION = np.dtype(
    [("low", "<u8"), ("high", "<u8"), ("time_us", "<i8"), ("value", "<f8"), ("label", "u1")]
)
_COMPRESSED = pa.ipc.IpcWriteOptions(compression="lz4", use_threads=False)
_ONE_THREAD = pa.ipc.IpcReadOptions(use_threads=False)
# A full segment with more pieces is saved again as one.
_MOST_PIECES = 5
# A slice has this size for every so many columns, because each of its columns has a fixed cost.
_SLICE_BYTES = 256 << 10
_SLICE_COLUMNS = 40
_PIECE_KEY_BYTES = 1 + _PLACE.size
# Expired keys and actions are deleted once in this many commits, because finding them visits every segment.
_TIDY_EVERY = 64


@dataclass(frozen=True, slots=True)
class SettingsEra:
    """A period with unchanged join settings. It covers the stored segments before `end`, or all if None.

    labels: The label names, which saved actions refer to by index. See JoinSpec for the delays.
    watermark_us: The event time up to which all streams had been read when the period ended.
    deferred_us: The delay of each deferred label, by name.
    """

    write_us: int | None
    close_us: int
    labels: tuple[str, ...]
    watermark_us: int
    end: int | None = None
    late_us: int = 0
    deferred_us: dict[str, int] = field(default_factory=dict)

    def covers_segment(self, segment: int) -> bool:
        """Return whether a stored segment of events was created before this settings period ended."""
        return self.end is None or segment < self.end

    def written_mask(self, shown_us: I64, label: str = "") -> Bool:
        """Return a mask of the impressions whose example was written under these settings.

        If `label` names a deferred label, the mask is of those for which that label's record was written.

        A label that is added later counts as written with the example, because its actions were not kept.
        """
        if self.write_us is None:
            return np.ones(len(shown_us), np.bool_)
        return shown_us + self.deferred_us.get(label, self.write_us) <= self.watermark_us

    def finalized_mask(self, shown_us: I64, is_held: Bool | bool = False) -> Bool:
        """Return a mask of the impressions that took no more actions when this settings period ended."""
        # A candidate that is held for a report of shown items expires without the extra time for late actions.
        late_us: I64 = np.where(is_held, 0, self.late_us)
        return shown_us + self.close_us + late_us <= self.watermark_us


@dataclass(frozen=True, slots=True)
class JoinState:
    """A joiner's state as of a commit.

    positions: The next unread offsets, by stream and partition.
    sequence: The sequence number of the latest batch of examples, or 0 if there was none.
    partitions: The number of output partitions of that batch, which is split by the column `partitioned_by`.
    partitioner: The Kafka hash that assigns requests to joiners. None means ingest.joiner.keys.joiner_key_mask.
    """

    positions: dict[str, Positions] = field(default_factory=dict)
    newest_us: int = BEFORE_ALL
    watermark_us: int = BEFORE_ALL
    sequence: int = 0
    counts: JoinCounts = field(default_factory=JoinCounts)
    eras: tuple[SettingsEra, ...] = ()
    partitions: int = 1
    partitioned_by: str = REQUEST
    partitioner: str | None = None

    @property
    def mark(self) -> bytes:
        """A digest of the input that this state covers, which determines the examples of its commit."""
        read = sorted((name, sorted(offsets.items())) for name, offsets in self.positions.items())
        return xxh3_64_digest(msgpack.packb([read, self.watermark_us]))

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb({"version": _VERSION, **asdict(self)})
        return packed

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Deserialize a state. Raises JoinStoreError for an unsupported format version."""
        fields = migrate_state(msgpack.unpackb(data))
        if fields.pop("version") != _VERSION:
            raise JoinStoreError(
                "the joiner's state was written by another version of Trilith; run that version until "
                "its streams have ended, or start with an empty folder"
            )

        fields["counts"] = JoinCounts(**fields["counts"])
        for era in fields["eras"]:
            era["labels"] = tuple(era["labels"])
        fields["eras"] = tuple(SettingsEra(**era) for era in fields["eras"])
        return cls(**fields)


class PendingChanges:
    """The joiner's state changes and new examples since the last commit.

    shown, acted: The new impressions, each group with its columns, and the new actions.
    waiting, settled: The actions that got a ticket, and the tickets of those that no longer wait.
    gone: The numbers of the segments whose columns are no longer needed.
    """

    def __init__(self) -> None:
        self.shown: list[tuple[NewImpressions, pa.RecordBatch]] = []
        self.acted: list[NewActions] = []
        self.waiting: list[TicketedActions] = []
        self.settled: list[I64] = []
        self.gone: list[int] = []
        self.examples: list[pa.RecordBatch] = []

    def add(self, joined: JoinStepResult) -> None:
        self.shown += joined.shown
        if joined.acted is not None:
            self.acted.append(joined.acted)
        if joined.examples is not None:
            self.examples.append(joined.examples)
        self.waiting += joined.waiting
        self.settled += joined.settled
        self.gone += joined.gone


class JoinStore:
    """One joiner's state folder, locked for exclusive use. Not thread-safe."""

    def __init__(self, folder: Path) -> None:
        """Lock and open the folder. Raises JoinStoreError if it is in use or unusable."""
        try:
            folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
            self._lock = (folder / "lock").open("w")
        except OSError as error:
            raise JoinStoreError(
                f"cannot use {folder} for the joiner's state: {error.strerror}; choose another folder"
            ) from error

        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self._lock.close()
            raise JoinStoreError(
                f"{folder} is in use by another joiner; stop that joiner, or give each joiner a "
                "different --part"
            ) from error

        self._folder = folder
        data = folder / _DATA
        # The wall-clock time of the last commit, or AFTER_ALL if there was none.
        self.written_us = data.stat().st_mtime_ns // 1_000 if data.exists() else AFTER_ALL
        try:
            self._database = Database(data)
        except JoinStoreError:
            self._lock.close()
            raise

        self._scratch: list[Database] = []
        # The latest event time among each segment's keys, and among its actions, by (key prefix, segment).
        self._newest_us: dict[tuple[bytes, int], int] = {}
        # The number of commits since the store was opened. Segments of earlier runs must get no new pieces of columns.
        self._part = 0

    def close(self) -> None:
        """Close the store and release the folder's lock."""
        for database in (self._database, *self._scratch):
            database.close()
        self._lock.close()

    def scratch_file(self) -> IO[bytes]:
        """Open a file on the store's disk that is deleted when it is closed. Raises OSError."""
        return tempfile.TemporaryFile(dir=self._folder, buffering=0)

    def scratch_database(self) -> Database:
        """Open an empty database that is deleted when the store is closed. Raises JoinStoreError."""
        file = self._folder / f"scratch-{len(self._scratch)}.mdb"
        self._scratch.append(Database(file, is_temporary=True))
        return self._scratch[-1]

    def state(self) -> JoinState | None:
        """Return the state as of the last commit, or None if there was no commit."""
        with self._database.read_transaction() as transaction:
            data = transaction.get(_STATE)
        return None if data is None else JoinState.decode(data)

    def deleted_until_us(self) -> int | None:
        """Return the event time up to which keys or actions may have been deleted, or None if none was saved."""
        with self._database.read_transaction() as transaction:
            data = transaction.get(_FORGOTTEN)
        return None if data is None else int(msgpack.unpackb(data))

    def pending_examples(self) -> pa.RecordBatch | None:
        """Return the examples of the last commit, or None if they are known to have reached the sinks."""
        with self._database.read_transaction() as transaction:
            data = transaction.get(_EXAMPLES)
        with suppress(OSError):
            state = self.state()
            if state and (self._folder / _APPENDED).read_bytes() == _SEQUENCE.pack(state.sequence):
                return None
        return None if data is None else _decode_rows(data)

    def record_append(self, sequence: int) -> None:
        """Record that a commit's examples are in the sinks, which forget that once retention deletes them."""
        flags = os.O_WRONLY | os.O_CREAT  # truncating the file would wait for the disk
        with (
            suppress(OSError),
            os.fdopen(os.open(self._folder / _APPENDED, flags, PRIVATE_FILE), "wb") as file,
        ):
            file.write(_SEQUENCE.pack(sequence))

    def save_state(self, state: JoinState) -> None:
        """Replace the state of the last commit with one that has other counts."""
        self._database.write(lambda transaction: transaction.put(_STATE, state.encode()))

    def clear_pending_examples(self) -> None:
        """Delete the saved copy of the last commit's examples, so that a restart does not append them again."""
        self._database.write(lambda transaction: transaction.delete(_EXAMPLES))

    def load_columns(self, segment: int, places: I32 | I64) -> pa.RecordBatch:
        """Load the columns of the impressions at these places of a segment, in this order."""
        wanted = np.sort(places)
        # The current slice starts at the segment's row `begin`, and holds wanted[first:end].
        begin = 0
        end = 0
        parts = []
        with self._database.read_transaction() as transaction:
            for key in _segment_data_keys(transaction, _PAYLOAD, segment):
                # Earlier releases saved whole pieces, whose keys have no range of rows.
                if len(key) == _PIECE_KEY_BYTES:
                    whole_piece = _decode_rows(transaction.get(key))
                    count = len(whole_piece)
                else:
                    whole_piece = None
                    _, count = _PLACE.unpack_from(key, _PIECE_KEY_BYTES)

                first = end
                end = bisect_left(wanted, begin + count)
                if first < end:
                    rows = without_view_types(
                        _decode_rows(transaction.get(key)) if whole_piece is None else whole_piece
                    )
                    in_slice = wanted[first:end] - begin
                    is_all = len(in_slice) == count and np.array_equal(in_slice, np.arange(count))
                    parts.append(rows if is_all else rows.take(arrow_array(in_slice)))
                if end == len(wanted):
                    break
                begin += count

        if np.array_equal(wanted, places):
            return concat_batches(parts)
        return concat_batches(parts).take(arrow_array(wanted.searchsorted(places)))

    def segments(self) -> Iterator[NewImpressions]:
        """Yield the impressions of each saved segment, oldest first. A segment of only actions has none."""
        for number in self._segment_numbers():
            shown = self.impressions(number)
            self._track_newest_time(_KEYS, number, shown.shown_us)
            yield shown

    def impressions(self, segment: int) -> NewImpressions:
        """Return the keys and times of a segment's impressions."""
        # View each _KEY as three words, so that the two hashes form a uint64[n, 2] array without a copy.
        words = self._read_array(_KEYS, segment, _KEY).view("<u8").reshape(-1, 3)
        saved_us = words[:, 2].view("<i8")
        is_held = saved_us > AFTER_ALL
        return NewImpressions(segment, words[:, :2], saved_us - is_held * _HELD_US, is_held)

    def actions(self) -> Iterator[tuple[int, NewActions]]:
        """Yield the number of each saved segment with the actions that arrived with it, oldest first."""
        for number in self._segment_numbers():
            acted = self._read_array(_ACTIONS, number, _ACTION)
            self._track_newest_time(_ACTIONS, number, acted["time_us"])
            keys = np.stack([acted["low"], acted["high"]], axis=1)
            yield number, NewActions(keys, acted["label"], acted["value"], acted["time_us"])

    def waiting_actions(self) -> Iterator[tuple[int, TicketedActions]]:
        """Yield the saved actions that have no outcome yet, in batches, each with the index of its era."""
        with self._database.read_transaction() as transaction:
            yield from read_waiting_actions(transaction)

    def _segment_numbers(self) -> list[int]:
        with self._database.read_transaction() as transaction:
            keys = [
                key
                for kind in (_KEYS, _ACTIONS)
                for key in keys_between(
                    transaction, _make_key(kind, 0, 0), _make_key(kind, _LAST, _LAST)
                )
            ]
        return sorted({*map(_segment_from_key, keys)})

    def _read_array(self, kind: bytes, segment: int, dtype: np.dtype[Any]) -> np.ndarray:
        with self._database.read_transaction() as transaction:
            return np.frombuffer(b"".join(_read_segment_data(transaction, kind, segment)), dtype)

    def commit(
        self,
        state: JoinState,
        changes: PendingChanges,
        examples: pa.RecordBatch | None,
        *,
        newest: int,
        full: Sequence[tuple[int, pa.RecordBatch]],
        oldest_us: int,
    ) -> None:
        """Save the joiner's changes atomically. Raises JoinStoreError.

        newest: The number of the segment (group of stored events) that is being filled.
        full: The number and impression columns of each segment that has just become full.
        oldest_us: Impression keys and actions before this event time are deleted.
        """
        self._part += 1
        # Delete expired data in the first commit, then periodically, and once the streams have ended.
        is_tidying = self._part % _TIDY_EVERY == 1 or state.watermark_us == AFTER_ALL
        forgotten_us = self.deleted_until_us()
        if forgotten_us is None:
            # An earlier release may have deleted anything that has expired.
            forgotten_us = BEFORE_ALL if self.state() is None else oldest_us - 1

        def save(transaction: Any) -> None:
            for shown, _ in changes.shown:
                keys = np.empty(len(shown.keys), _KEY)
                keys["low"], keys["high"] = shown.keys.T
                keys["shown_us"] = shown.shown_us + shown.is_held * _HELD_US
                self._append_segment_data(transaction, _KEYS, shown.segment, keys.tobytes())
                self._track_newest_time(_KEYS, shown.segment, shown.shown_us)

            for acted in changes.acted:
                actions = np.empty(len(acted.keys), _ACTION)
                actions["low"], actions["high"] = acted.keys.T
                actions["time_us"] = acted.times_us
                actions["value"] = acted.values
                actions["label"] = acted.labels
                self._append_segment_data(transaction, _ACTIONS, newest, actions.tobytes())
                self._track_newest_time(_ACTIONS, newest, acted.times_us)

            era = len(state.eras) - 1
            save_waiting_actions(transaction, changes.waiting, changes.settled, era)
            self._save_payload(transaction, changes, dict(full))
            for number in changes.gone:
                _delete_segment_data(transaction, _PAYLOAD, number)
            if is_tidying:
                expired = self._expired_segments(oldest_us, newest)
                for kind, number in expired:
                    _delete_segment_data(transaction, kind, number)
                latest_us = max([forgotten_us, *(self._newest_us[place] for place in expired)])
                transaction.put(_FORGOTTEN, msgpack.packb(latest_us))

            if examples is not None:
                transaction.put(_EXAMPLES, _serialize_rows(examples))
            else:
                transaction.delete(_EXAMPLES)
            transaction.put(_STATE, state.encode())

        self._database.write(save)
        if is_tidying:
            for place in self._expired_segments(oldest_us, newest):
                del self._newest_us[place]

    def _save_payload(
        self, transaction: Any, changes: PendingChanges, full: dict[int, Any]
    ) -> None:
        """Save the columns of new impressions as one piece per segment, and merge full segments of many pieces."""
        by_segment: dict[int, list[pa.RecordBatch]] = {}
        for shown, rows in changes.shown:
            by_segment.setdefault(shown.segment, []).append(rows)

        merged = {
            number
            for number in full.keys() - set(changes.gone)
            if len(_segment_data_keys(transaction, _KEYS, number)) > _MOST_PIECES
        }
        for number in merged:
            _delete_segment_data(transaction, _PAYLOAD, number)
            _put_payload(transaction, number, 0, full[number])
            for kind in (_KEYS, _ACTIONS):
                parts = _read_segment_data(transaction, kind, number)
                if len(parts) > 1:
                    _delete_segment_data(transaction, kind, number)
                    transaction.put(_make_key(kind, number, 0), b"".join(parts))

        for number in by_segment.keys() - merged - set(changes.gone):
            _put_payload(transaction, number, self._part, concat_batches(by_segment[number]))

    def _append_segment_data(
        self, transaction: Any, kind: bytes, segment: int, data: bytes
    ) -> None:
        key = _make_key(kind, segment, self._part)
        transaction.put(key, (transaction.get(key) or b"") + data)

    def _track_newest_time(self, kind: bytes, segment: int, times_us: I64) -> None:
        newest_us = int(times_us.max(initial=BEFORE_ALL))
        self._newest_us[kind, segment] = max(
            newest_us, self._newest_us.get((kind, segment), newest_us)
        )

    def _expired_segments(self, oldest_us: int, newest: int) -> list[tuple[bytes, int]]:
        """Return (key prefix, segment) for the keys and actions that all precede `oldest_us`, except in `newest`."""
        return [
            (kind, segment)
            for (kind, segment), latest_us in self._newest_us.items()
            if latest_us < oldest_us and segment != newest
        ]


def read_saved_state(folder: Path) -> JoinState | None:
    """Read the state of a joiner that is not running; None if it has none. Raises JoinStoreError."""
    if not (folder / _DATA).exists():
        return None
    with closing(JoinStore(folder)) as store:
        return store.state()


def has_pending_examples(folder: Path) -> bool:
    """Return whether the last commit of a stopped joiner may be missing from its sinks. Raises JoinStoreError."""
    with closing(JoinStore(folder)) as store:
        return store.pending_examples() is not None


def _make_key(kind: bytes, segment: int, part: int) -> bytes:
    return kind + _PLACE.pack(segment, part)


def _segment_from_key(key: bytes) -> int:
    return int(_PLACE.unpack_from(key, 1)[0])


def _put_payload(transaction: Any, segment: int, part: int, rows: pa.RecordBatch) -> None:
    begin = 0
    for row_slice in split_batch(rows, _SLICE_BYTES * max(1, rows.num_columns // _SLICE_COLUMNS)):
        key = _make_key(_PAYLOAD, segment, part) + _PLACE.pack(begin, len(row_slice))
        transaction.put(key, _compress_rows(row_slice))
        begin += len(row_slice)


def _segment_data_keys(transaction: Any, kind: bytes, segment: int) -> list[bytes]:
    return keys_between(transaction, _make_key(kind, segment, 0), _make_key(kind, segment, _LAST))


def _read_segment_data(transaction: Any, kind: bytes, segment: int) -> list[bytes]:
    return [transaction.get(key) for key in _segment_data_keys(transaction, kind, segment)]


def _delete_segment_data(transaction: Any, kind: bytes, segment: int) -> None:
    for key in _segment_data_keys(transaction, kind, segment):
        transaction.delete(key)


def _serialize_rows(rows: pa.RecordBatch) -> memoryview:
    """Serialize rows that are kept too briefly to be worth compressing."""
    counter = pa.MockOutputStream()
    with pa.ipc.new_stream(counter, rows.schema) as writer:
        writer.write_batch(rows)
    # A buffer that grows would be copied several times.
    buffer: Any = pa.allocate_buffer(counter.size())
    with pa.ipc.new_stream(pa.FixedSizeBufferWriter(buffer), rows.schema) as writer:
        writer.write_batch(rows)
    return memoryview(buffer)


def _compress_rows(rows: pa.RecordBatch) -> memoryview:
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema, options=_COMPRESSED) as writer:
        writer.write_batch(rows)
    return memoryview(sink.getvalue())


def _decode_rows(data: bytes) -> pa.RecordBatch:
    with pa.ipc.open_stream(pa.py_buffer(data), options=_ONE_THREAD) as reader:
        return reader.read_next_batch()
