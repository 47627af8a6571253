"""Recognize the records that a model's weights were trained on before its own stream reached them.

That happens after a warm start, and on top of a base model. Predictions of such records say nothing about new ones, so
the metrics leave them out. If both models have event times, these decide, because the same event may come from a live
stream one day and from a file of history the next. Otherwise the offsets in files with the same content decide.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

import numpy as np
from msgspec import Struct

from trilith.ingest.sources.file_access.fingerprint import HEAD_BYTES, parse_partition_name
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.memory import TABLE_PREFIX
from trilith.ingest.sources.ordering.passes import pass_number
from trilith.ps.stream import max_positions, parse_stage_partition

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ps.stream import Positions
    from trilith.worker.stream.micro_batch import MicroBatch


class TrainedRecords(Struct, frozen=True):
    """The records that some model has trained on.

    until_us: The latest event time among them, or None if only `counts` identifies them.
    counts: The number of leading records of each file, event log or table, by the key of its content.
    """

    until_us: int | None = None
    counts: dict[str, int] = {}

    @classmethod
    def from_offsets(cls, positions: Positions) -> TrainedRecords:
        """Return the records before these offsets. A sorted or shuffled part counts whole once it has been begun."""
        counts = []
        for partition, offset in positions.items():
            part = _file_part(partition)
            if offset and pass_number(partition) == 0:
                count = part.first + offset if part.end is None else part.end
                counts.append(dict.fromkeys(_content_keys(part.file, as_trained=True), count))
        return cls(counts=max_positions(counts))

    def union(self, other: TrainedRecords) -> TrainedRecords:
        times_us = [time_us for time_us in (self.until_us, other.until_us) if time_us is not None]
        return TrainedRecords(
            max(times_us, default=None), max_positions([self.counts, other.counts])
        )

    def contains(self, records: MicroBatch, event_ts_us: I64) -> Bool:
        """Return for each row of a batch whether it is one of these records."""
        is_trained = np.zeros(len(event_ts_us), np.bool_)
        if self.until_us is not None:
            is_trained |= event_ts_us <= self.until_us

        for number, partition in enumerate(records.partitions if self.counts else ()):
            part = _file_part(partition)
            keys = _content_keys(part.file, as_trained=False)
            if count := max((self.counts.get(key, 0) for key in keys), default=0):
                origins, offsets = records.sources()
                shuffled = records.file_records()
                in_file = np.where(shuffled >= 0, shuffled, part.first + offsets)
                is_trained |= (origins == number) & (in_file < count)
        return is_trained


class BaseModelRecords(Protocol):
    """The source of a job's base models, which may change during a run."""

    def trained_records(self, *, is_timed: bool) -> Sequence[TrainedRecords]:
        """Return the records of the base models that are in use. `is_timed`: Whether the job has event times."""
        ...


@dataclass(frozen=True, slots=True)
class KnownRecords:
    """The records that a job's metrics leave out: those of the model that it started from, and of its base model."""

    inherited: TrainedRecords | None = None
    bases: BaseModelRecords | None = None
    is_timed: bool = False

    def new_rows(self, records: MicroBatch, event_ts_us: I64) -> I64 | None:
        """Return the rows of a batch that the model had not trained on, or None if that is all of them."""
        trained = [] if self.inherited is None else [self.inherited]
        if self.bases is not None:
            trained += self.bases.trained_records(is_timed=self.is_timed)
        if not trained:
            return None

        is_known = np.any([entry.contains(records, event_ts_us) for entry in trained], axis=0)
        return np.flatnonzero(~is_known) if is_known.any() else None


def _file_part(partition: str) -> FilePart:
    staged = parse_stage_partition(partition)
    return FilePart.from_name(partition if staged is None else staged[2])


def _content_keys(file: str, *, as_trained: bool) -> list[str]:
    """Return the keys by which a partition's content is recognized. Other partitions, such as stdin, have none.

    A short file has another fingerprint once it has grown, so it is also known by its name and its first lines.
    """
    if file.startswith(TABLE_PREFIX):
        return [file]
    name, fingerprint = parse_partition_name(file)
    if fingerprint is None:
        return []
    if as_trained and fingerprint.length == HEAD_BYTES:
        return [fingerprint.digest]
    return [fingerprint.digest, f"{name}@{fingerprint.first_lines}"]
