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

from trilith.worker.accounting.quarantine import QuarantineState
from trilith.worker.counters import TrainingCounters
from trilith.worker.errors import WorkerStateError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.store.manifest import Manifest
    from trilith.ps.stream import Positions

_VERSION = 1
_HEADER = struct.Struct("<BQ")
# A hundred group-by columns use half of this.
_MOST_BYTES = 64 << 20
# Level 6 is 2 to 6% smaller but takes at least twice as long.
_LEVEL = 1
# Every state has these numbers, in this order. Other counters are saved only if they are not zero.
_REQUIRED = ("examples", "batches_dropped", "positions_skipped", "event_ts_us", "late", "retimed")
_SAVED_AS = {name: name for name in TrainingCounters().counts()}
_SAVED_AS["passed_over"] = "positions_skipped"


class PassProgress(NamedTuple):
    """A worker's early stopping (worker.early_stopping).

    stream_end: The sum of the first pass's final offsets. partition: The worker's first partition.
    records: The new records, including `held_out`. made, best_at: The passes at the last check, and the best.
    generation: The fencing token of the assignment that made this progress. It is not saved.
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

    `positions` holds the offset reached in each partition. `examples` counts examples trained on, without
    replays. `metrics` is the result of ProgressiveMetrics.to_dict. For the other fields, see worker.accounting.ledger.Ledger.
    `prior_examples` are those that the shards' own count lacks. A state saved without it has only such examples.
    """

    metrics: Mapping[str, Any]
    quarantine: QuarantineState = field(default_factory=QuarantineState)
    positions: Positions = field(default_factory=dict)
    examples: int = 0
    counters: TrainingCounters = field(default_factory=TrainingCounters)
    event_ts_us: int = 0
    passes: PassProgress | None = None
    prior_examples: int | None = field(default=None, compare=False)

    def without_partitions(self, partitions: Positions) -> Self:
        """Return the state without the offsets of these partitions."""
        was = self.quarantine
        positions, counted, dropped = (
            {name: at for name, at in offsets.items() if name not in partitions}
            for offsets in (self.positions, was.counted_upto, was.dropped_upto)
        )
        quarantine = replace(was, counted_upto=counted, dropped_upto=dropped)
        return replace(self, positions=positions, quarantine=quarantine)

    def encode(self) -> bytes:
        """Serialize the state. Raises WorkerStateError if it is too large."""
        plain = msgpack.packb(
            {
                "metrics": self.metrics,
                "quarantine": asdict(self.quarantine),
                "positions": self.positions,
                **dict.fromkeys(_REQUIRED, 0),
                "examples": self.examples,
                "event_ts_us": self.event_ts_us,
                **{_SAVED_AS[name]: n for name, n in self.counters.counts().items() if n},
                **({"passes": self.passes[:-1]} if self.passes else {}),
                **({} if self.prior_examples is None else {"prior": self.prior_examples}),
            }
        )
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
            found = msgpack.unpackb(_decompress_state(data))
            return cls(
                metrics=dict(found["metrics"]),
                quarantine=_parse_quarantine(found["quarantine"]),
                positions=_parse_counts(found["positions"]),
                # States of older versions lack some of these.
                examples=int(found.get("examples", 0)),
                event_ts_us=int(found.get("event_ts_us", 0)),
                counters=TrainingCounters(
                    **{name: int(found.get(saved, 0)) for name, saved in _SAVED_AS.items()}
                ),
                passes=PassProgress(*found["passes"]) if "passes" in found else None,
                prior_examples=int(found.get("prior", found.get("examples", 0))),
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
    plain = stream.decompress(data[_HEADER.size :], length + 1)
    if len(plain) != length or not stream.eof or stream.unused_data:
        raise ValueError("the data's length does not match its header")
    return plain


def _parse_quarantine(found: Mapping[str, Any]) -> QuarantineState:
    return QuarantineState(
        records=int(found["records"]),
        dropped_batches=int(found["dropped_batches"]),
        dropped_positions=int(found["dropped_positions"]),
        reasons=_parse_counts(found["reasons"]),
        counted_upto=_parse_counts(found["counted_upto"]),
        dropped_upto=_parse_counts(found["dropped_upto"]),
    )


def _parse_counts(found: Mapping[str, Any]) -> dict[str, int]:
    return {str(name): int(count) for name, count in dict(found).items()}


def read_worker_state(manifest: Manifest) -> WorkerState | None:
    """Return a checkpoint's worker state, or None if it is missing or unreadable."""
    try:
        return WorkerState.decode(manifest.worker) if manifest.worker else None
    except WorkerStateError:
        return None
