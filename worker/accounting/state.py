"""A worker's serializable state: its stream positions and metrics, which let it resume exactly.

The format is a version byte, an 8-byte length, and zlib-compressed msgpack with no executable content. The
store is responsible for integrity. Decoding only checks the memory limit and the structure.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import msgpack

from trilith.base.reasons import reason_code
from trilith.ingest.sources.ordering.passes import LABELS, pass_number
from trilith.ingest.stream.file_marks import FileMark
from trilith.worker.accounting.quarantine import QuarantineState, stored_reason
from trilith.worker.counters import TrainingCounters
from trilith.worker.errors import WorkerStateError
from trilith.worker.outcomes import Outcome

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions

_VERSION = 1
_HEADER = struct.Struct("<BQ")
# The limit of the uncompressed state. A hundred group-by columns use half of it.
_MOST_BYTES = 64 << 20
# The samples of a file's mark take 256 bytes, so only this many of the latest files keep them.
_MOST_SAMPLED_FILES = 4_096
# The level of zlib. Level 6 is 2 to 6% smaller but takes at least twice as long.
_LEVEL = 1
# Every state has these numbers, in this order. Other counters are saved only if they are not zero.
_REQUIRED = ("examples", "batches_dropped", "positions_skipped", "event_ts_us", "late", "retimed")
# Each counter's name in the saved state.
_SAVED_AS = {name: name for name in TrainingCounters().counts()}
_SAVED_AS["passed_over"] = "positions_skipped"


class PassProgress(NamedTuple):
    """The progress of a worker's early stopping (worker.early_stopping).

    It is saved as a list without `generation`, so the fields must keep their order, with `generation` last.

    stream_end: The sum of the first pass's final offsets.
    partition: The worker's first partition.
    passes: The most passes that the job allows.
    records: The number of new records, including the `held_out` ones.
    made: The fractional number of passes done at the last check.
    best_at: The number of passes at which the held-out loss was `best_loss`.
    generation: The fencing token of the assignment that made this progress.
    """

    stream_end: int
    partition: str
    passes: int
    records: int
    held_out: int = 0
    made: float = 0.0
    best_at: float = 1.0
    best_loss: float = float("inf")
    has_stopped: bool = False
    generation: int = 0

    def pass_count_summary(self) -> dict[str, Any]:
        """Return the number of passes and its reason, as JSON-compatible values."""
        if not self.held_out:
            return {"made": self.passes, "reason": "too few new records to stop early"}
        reason = f"the loss on {self.held_out:,} held-out records was lowest at {self.best_at:.1f}"
        return {"made": round(self.made, 1), "reason": reason}


@dataclass(frozen=True, slots=True)
class WorkerState:
    """A worker's stream offsets and metrics as of its last batch. Another thread may safely encode it.

    metrics: The result of ProgressiveMetrics.to_dict().
    positions: The offset reached in each partition.
    examples: The number of examples trained on, without replayed ones.
    event_ts_us: The latest event time.
    first_event_ts_us: The earliest event time. It is None before the first example, and 0 if it is unknown.
    prior_examples: The part of `examples` that the shards' own count does not include. The coordinator sets it. If a
        state was saved without it, decode() takes all its examples for such.
    files: The mark of each partition that is a file, in the order in which they were first trained on.
    outcomes: The number of records by the value of their Outcome.
    """

    metrics: Mapping[str, Any]
    quarantine: QuarantineState = field(default_factory=QuarantineState)
    positions: Positions = field(default_factory=dict)
    examples: int = 0
    counters: TrainingCounters = field(default_factory=TrainingCounters)
    event_ts_us: int = 0
    first_event_ts_us: int | None = None
    passes: PassProgress | None = None
    prior_examples: int | None = field(default=None, compare=False)
    files: Mapping[str, FileMark] = field(default_factory=dict, compare=False)
    outcomes: Mapping[str, int] = field(default_factory=dict)

    def without_partitions(self, partitions: Positions) -> Self:
        """Return the state without the offsets of these partitions."""

        def remaining(offsets: Mapping[str, int]) -> Positions:
            return {name: offset for name, offset in offsets.items() if name not in partitions}

        quarantine = replace(
            self.quarantine,
            counted_upto=remaining(self.quarantine.counted_upto),
            dropped_upto=remaining(self.quarantine.dropped_upto),
        )
        files = {name: mark for name, mark in self.files.items() if name not in partitions}
        return replace(
            self, positions=remaining(self.positions), quarantine=quarantine, files=files
        )

    def encode(self) -> bytes:
        """Serialize the state. Raises WorkerStateError if it is too large."""
        fields: dict[str, object] = {
            "metrics": self.metrics,
            "quarantine": asdict(self.quarantine),
            "positions": self.positions,
            **dict.fromkeys(_REQUIRED, 0),
            "examples": self.examples,
            "event_ts_us": self.event_ts_us,
            # It is saved even if empty, because its absence marks the state of an earlier release.
            "outcomes": self.outcomes,
        }
        fields |= {
            _SAVED_AS[name]: count for name, count in self.counters.counts().items() if count
        }
        if self.quarantine.reasons:
            fields["reason_codes"] = {
                reason: reason_code(reason) for reason in self.quarantine.reasons
            }
        if self.first_event_ts_us is not None:
            fields["first_event_ts_us"] = self.first_event_ts_us
        if self.passes:
            fields["passes"] = self.passes[:-1]  # without `generation`
        if self.prior_examples is not None:
            fields["prior"] = self.prior_examples
        if self.files:
            unsampled = len(self.files) - _MOST_SAMPLED_FILES
            fields["files"] = {
                name: mark.without_samples() if index < unsampled else mark
                for index, (name, mark) in enumerate(self.files.items())
            }

        plain = msgpack.packb(fields)
        if len(plain) > _MOST_BYTES:
            raise WorkerStateError(
                f"the worker's state takes {len(plain):,} bytes, over the limit of {_MOST_BYTES:,}; "
                "lower group_capacity or keep_windows in train.metrics, or group by fewer columns"
            )
        return _HEADER.pack(_VERSION, len(plain)) + zlib.compress(plain, _LEVEL)

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Deserialize the result of encode(). Raises WorkerStateError for any other data."""
        try:
            fields = msgpack.unpackb(_decompress_state(data))
            return cls(
                metrics=dict(fields["metrics"]),
                quarantine=_parse_quarantine(
                    fields["quarantine"], dict(fields.get("reason_codes", {}))
                ),
                positions=_parse_counts(fields["positions"]),
                # States of older versions lack some of these.
                examples=int(fields.get("examples", 0)),
                event_ts_us=int(fields.get("event_ts_us", 0)),
                first_event_ts_us=_parse_first_event_time(fields),
                counters=TrainingCounters(
                    **{name: int(fields.get(saved, 0)) for name, saved in _SAVED_AS.items()}
                ),
                passes=PassProgress(*fields["passes"]) if "passes" in fields else None,
                prior_examples=int(fields.get("prior", fields.get("examples", 0))),
                files=_parse_marks(fields.get("files", {})),
                outcomes=_parse_outcomes(fields),
            )
        except (ValueError, TypeError, KeyError, OverflowError, zlib.error, struct.error) as error:
            raise WorkerStateError(f"invalid worker state: {error!r}") from error


def _decompress_state(data: bytes) -> bytes:
    version, length = _HEADER.unpack_from(data)
    if version != _VERSION:
        raise WorkerStateError(
            f"the worker state has format {version}, but this release reads format {_VERSION}; use the "
            "release that wrote it"
        )
    if length > _MOST_BYTES:
        raise ValueError(f"the header declares {length} bytes; the limit is {_MOST_BYTES}")

    stream = zlib.decompressobj()
    # The limit bounds the memory, and its extra byte reveals data that is too long.
    plain = stream.decompress(data[_HEADER.size :], length + 1)
    if len(plain) != length or not stream.eof or stream.unused_data:
        raise ValueError("the data's length does not match its header")
    return plain


def _parse_first_event_time(fields: Mapping[str, Any]) -> int | None:
    if "first_event_ts_us" in fields:
        return int(fields["first_event_ts_us"])
    return 0 if fields.get("examples") else None


def _parse_outcomes(fields: Mapping[str, Any]) -> dict[str, int]:
    """Return the saved outcomes. An earlier release saved none, so each offset of its first pass gets the same one.

    Its count of examples would not do, because that includes later passes, and lacks the records that did not train.
    """
    if "outcomes" in fields:
        return _parse_counts(fields["outcomes"])
    positions = _parse_counts(fields["positions"])
    records = sum(offset for name, offset in positions.items() if pass_number(name) in (0, LABELS))
    return {Outcome.UNITEMIZED.value: records} if records else {}


def _parse_quarantine(fields: Mapping[str, Any], codes: Mapping[str, str]) -> QuarantineState:
    counts = _parse_counts(fields["reasons"])
    return QuarantineState(
        records=int(fields["records"]),
        dropped_batches=int(fields["dropped_batches"]),
        dropped_positions=int(fields["dropped_positions"]),
        reasons={stored_reason(text, codes.get(text)): count for text, count in counts.items()},
        counted_upto=_parse_counts(fields["counted_upto"]),
        dropped_upto=_parse_counts(fields["dropped_upto"]),
    )


def _parse_marks(fields: Mapping[str, Any]) -> dict[str, FileMark]:
    marks = {str(name): FileMark(*entry) for name, entry in dict(fields).items()}
    return {name: mark._replace(columns=tuple(mark.columns)) for name, mark in marks.items()}


def _parse_counts(fields: Mapping[str, Any]) -> dict[str, int]:
    return {str(name): int(count) for name, count in dict(fields).items()}


def read_worker_state(manifest: Manifest) -> WorkerState | None:
    """Return a checkpoint's worker state, or None if it is missing or unreadable."""
    try:
        return WorkerState.decode(manifest.worker) if manifest.worker else None
    except WorkerStateError:
        return None
