"""Count the records that cannot be trained on, and write them to a dead-letter file."""

from __future__ import annotations

import json
import logging
from collections import Counter
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.base.private_files import open_private
from trilith.base.reasons import Reason, ReasonCode, reason_code
from trilith.migrations.reasons import rejection_code
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.ingest.stream.events import RejectedRecord
    from trilith.ps.stream import Spans

_log = logging.getLogger(__name__)
# Reasons should be few. If they contain data, those beyond this number share one counter.
_MAX_REASONS = 200
OTHER_REASONS = "(other reasons)"


class _WrittenOffsets(NamedTuple):
    """The offsets, by partition, up to which the dead-letter file lists rejected records and batches."""

    records: dict[str, int]
    batches: dict[str, int]


class _Line(NamedTuple):
    """A line to append to the dead-letter file, with the partition offset to record once it is written."""

    marks: dict[str, int]  # the dict of _WrittenOffsets that gets marks[partition] = upto
    partition: str
    upto: int
    text: str


@dataclass(frozen=True, slots=True)
class QuarantineState:
    """The counts of rejected records and dropped batches, up to some point in the stream.

    Per partition, `counted_upto` is the offset after the last rejected record, and `dropped_upto` the offset
    after the last dropped batch. `dropped_positions` is the number of offsets that the dropped batches cover.
    """

    records: int = 0
    dropped_batches: int = 0
    dropped_positions: int = 0
    reasons: Mapping[str, int] = field(default_factory=dict)
    counted_upto: Mapping[str, int] = field(default_factory=dict)
    dropped_upto: Mapping[str, int] = field(default_factory=dict)


class Quarantine:
    """Counts of rejected records by reason, with an optional dead-letter file of JSON lines.

    A record's line is {"partition", "offset", "reason", "code", "value", "record"}. In a shuffled file, "offset"
    is the record's number in the file, and "position" is its stream offset. A dropped batch's line is
    {"partition", "begin", "end", "reason", "code"}, and "and" lists its spans in other partitions. Once the file
    reaches `max_bytes`, records are only counted.

    Each partition's records must arrive in offset order. A record before the counted position is a replay and
    is ignored. The lines of an existing file are counted when it is opened, so a restarted worker does not
    count them twice.

    restore() replaces those counts and positions, so a rewound run counts from the restored state. The file
    is append-only, and no line is written twice. A record that is rejected only on its second reading is
    counted but not written.

    Disk errors do not stop training or counting. The first is logged, and all are counted in `write_errors`.
    """

    def __init__(self, path: Path | str | None = None, *, max_bytes: int = 256 << 20) -> None:
        self.records = 0
        self.dropped_batches = 0
        self.dropped_positions = 0
        self.write_errors = 0

        self._path = Path(path) if path is not None else None
        self._max_bytes = max_bytes
        self._n_bytes = 0
        self._reasons: Counter[str] = Counter()
        self._counted_upto: dict[str, int] = {}
        self._dropped_upto: dict[str, int] = {}

        # The positions that the file covers. A restored state may be behind them.
        self._written = _WrittenOffsets({}, {})
        # Whether the file may end within a line, so that the next write must begin with a newline.
        self._has_torn_line = False
        if self._path is not None:
            self._load_dead_letters(self._path)

    @property
    def reasons(self) -> Mapping[str, int]:
        """The number of records by reason, the most frequent first."""
        return dict(self._reasons.most_common())

    @property
    def state(self) -> QuarantineState:
        return QuarantineState(
            records=self.records,
            dropped_batches=self.dropped_batches,
            dropped_positions=self.dropped_positions,
            reasons=dict(self._reasons),
            counted_upto=dict(self._counted_upto),
            dropped_upto=dict(self._dropped_upto),
        )

    def restore(self, state: QuarantineState) -> None:
        """Replace the counts with a saved state. The file does not change."""
        self.records = state.records
        self.dropped_batches = state.dropped_batches
        self.dropped_positions = state.dropped_positions
        self._reasons = Counter(state.reasons)
        self._counted_upto = dict(state.counted_upto)
        self._dropped_upto = dict(state.dropped_upto)

    def drop_partition(self, partition: str) -> None:
        """Drop a partition's offsets, but not its counts."""
        self._counted_upto.pop(partition, None)
        self._dropped_upto.pop(partition, None)

    def add(self, rejected: Iterable[RejectedRecord]) -> int:
        """Count and write one batch's rejected records, and return how many were new."""
        marks = self._written.records
        new_records = 0
        lines = []
        for record in sorted(rejected, key=lambda record: (record.partition, record.offset)):
            if not self._count_record(record.partition, record.offset, record.reason):
                continue
            new_records += 1
            if record.offset >= marks.get(record.partition, 0):
                lines.append(
                    _Line(marks, record.partition, record.offset + 1, _record_to_json(record))
                )

        self._write_dead_letters(lines)
        return new_records

    def drop_batch(self, spans: Spans, reason: str) -> bool:
        """Count a dropped batch and write it to the dead-letter file. Return False if it was already counted."""
        if not self._count_batch(spans, reason):
            return False

        marks = self._written.batches
        first = spans[0]
        # The file's position for batches is kept only in the partition of each batch's first span.
        if first.begin >= marks.get(first.partition, 0):
            parts = [asdict(span) for span in spans]
            more = {"and": parts[1:]} if parts[1:] else {}
            text = _to_json(**parts[0], **more, reason=reason, code=reason_code(reason))
            self._write_dead_letters([_Line(marks, first.partition, first.end, text)])
        return True

    def _count_record(self, partition: str, offset: int, reason: str) -> bool:
        if offset < self._counted_upto.get(partition, 0):
            return False
        self._counted_upto[partition] = offset + 1
        self.records += 1
        self._count_reason(reason)
        return True

    def _count_batch(self, spans: Spans, reason: str) -> bool:
        if any(span.begin < self._dropped_upto.get(span.partition, 0) for span in spans):
            return False
        self._dropped_upto.update((span.partition, span.end) for span in spans)
        self.dropped_batches += 1
        self.dropped_positions += sum(span.end - span.begin for span in spans)
        self._count_reason(reason)
        return True

    def _count_reason(self, reason: str) -> None:
        if reason not in self._reasons and len(self._reasons) >= _MAX_REASONS:
            reason = OTHER_REASONS
        self._reasons[reason] += 1

    def _write_dead_letters(self, lines: Sequence[_Line]) -> None:
        """Append the first lines that fit within `max_bytes`, and record their offsets once the write has succeeded."""
        if self._path is None or not lines:
            return

        data = ("\n" if self._has_torn_line else "").encode()
        written = 0
        for line in lines:
            # A lone surrogate has no UTF-8 encoding, and its backslash escape is valid JSON.
            encoded = line.text.encode("utf-8", "backslashreplace") + b"\n"
            if self._n_bytes + len(data) + len(encoded) > self._max_bytes:
                break
            data += encoded
            written += 1
        if not written:
            return

        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with open(self._path, "ab", opener=open_private) as file:
                file.write(data)
        except OSError as error:
            self._record_file_error("write", error)
            self._has_torn_line = True  # a part of a line may have been written
            return

        self._has_torn_line = False
        self._n_bytes += len(data)
        for line in lines[:written]:
            line.marks[line.partition] = line.upto

    def _record_file_error(self, what: str, error: OSError) -> None:
        if self.write_errors == 0:
            _log.error(
                "cannot %s the dead-letter file %s: %s; rejected records are counted but not written. "
                "Free some disk space or correct the path",
                what,
                self._path,
                error,
            )
        self.write_errors += 1

    def _load_dead_letters(self, path: Path) -> None:
        try:
            if not path.exists():
                return
            with path.open("rb") as file:
                for line in file:
                    self._n_bytes += len(line)
                    self._has_torn_line = not line.endswith(b"\n")
                    self._load_line(line)
        except OSError as error:
            self._record_file_error("read", error)

    def _load_line(self, line: bytes) -> None:
        try:
            entry = json.loads(line)
            partition = str(entry["partition"])
            reason = stored_reason(str(entry["reason"]), entry.get("code"))
            if "offset" in entry:  # a record's line; a dropped batch's line has "begin" and "end"
                offset = int(entry.get("position", entry["offset"]))
                if self._count_record(partition, offset, reason):
                    self._written.records[partition] = offset + 1
                return

            spans = tuple(
                Span(str(part["partition"]), int(part["begin"]), int(part["end"]))
                for part in (entry, *entry.get("and", ()))
            )
            if self._count_batch(spans, reason):
                self._written.batches[partition] = spans[0].end
        except ValueError, KeyError, TypeError:
            _log.warning("ignoring an incomplete line in the dead-letter file %s", self._path)


def stored_reason(text: str, code: str | None) -> Reason:
    """Return a stored reason, whose code is None if it was stored without one. Raises ValueError."""
    return Reason(text, ReasonCode(code or rejection_code(text)))


def limit_reasons(reasons: Counter[str]) -> dict[str, int]:
    """Return the counts by reason, summing the rarest under OTHER_REASONS if there are too many."""
    if len(reasons) <= _MAX_REASONS:
        return dict(reasons)
    named = [reason for reason in reasons if reason != OTHER_REASONS]
    kept = sorted(named, key=lambda reason: (-reasons[reason], reason))[: _MAX_REASONS - 1]
    counts = {reason: reasons[reason] for reason in kept}
    return {**counts, OTHER_REASONS: reasons.total() - sum(counts.values())}


def _record_to_json(record: RejectedRecord) -> str:
    entry: dict[str, object] = {"partition": record.partition, "offset": record.offset}
    if record.in_file is not None:
        entry["offset"] = record.in_file
        entry["position"] = record.offset
    entry["reason"] = record.reason
    entry["code"] = reason_code(record.reason)
    if record.value is not None:
        entry["value"] = record.value
    return _to_json(**entry, record=record.record)


def _to_json(**entry: Any) -> str:
    return json.dumps(entry, ensure_ascii=False)
