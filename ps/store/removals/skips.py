"""The ranges of a stream that no model may train on, as a history of changes (docs/design/removals.md#skipped-ranges).

A checkpoint's own `skips` record what that model has left out. It is *clean* if that includes all the ranges in the
history that it has passed.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import SKIPS
from trilith.ps.store.records.versioned import VersionedRecord
from trilith.ps.store.removals.inherited import read_inherited_ranges
from trilith.ps.store.removals.matching import (
    adoptable_parts,
    other_parts,
    ranges_in_partitions,
    ranges_read_in_another_order,
    without_records,
)
from trilith.ps.store.removals.ranges import intersect_ranges, subtract_ranges, union_ranges
from trilith.ps.stream import EVENT_TIME, max_positions

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, Skips

_RECORD = VersionedRecord(SKIPS, FileKind.SKIPS)
# The time of a range that only a checkpoint records, as in a store that has no history.
_UNDATED = 0


class SkipChange(NamedTuple):
    """Ranges that were skipped or lifted at one time.

    ranges: The items of a `Skips`, in the names and offsets of the job that made the change. A partition without
        ranges shows how that job divided the rest of a file.
    offsets_per_record: How many offsets that job counts for each record of its source.
    is_binding: Whether a model that has already trained on the ranges must go back. Otherwise they apply only to
        further training.
    author: The name of the job that made the change, or "" if that is unknown.
    """

    time_us: int
    is_lift: bool
    ranges: tuple[tuple[str, tuple[tuple[int, int], ...]], ...]
    offsets_per_record: int
    is_binding: bool
    author: str

    def in_offsets(self, offsets_per_record: int) -> Skips:
        """Return the ranges for a job that counts this many offsets for each record."""
        return _convert_offsets(dict(self.ranges), self.offsets_per_record, offsets_per_record)


@dataclass(frozen=True)
class SkipHistory:
    """An immutable history of skipped and lifted ranges. For each record, the latest change wins.

    A checkpoint that is passed to a method must include the offsets of deleted input files (load_retired_offsets).

    changes: The changes in order of time.
    offsets_per_record: How many offsets the model that uses this history counts for each record.
    version: Identifies a saved history, and only rises.
    author: The name of the job that uses this history, which new changes record. It is not saved.
    """

    changes: tuple[SkipChange, ...] = ()
    offsets_per_record: int = 1
    version: int = 0
    author: str = ""

    @cached_property
    def ranges(self) -> Skips:
        """The ranges that are skipped now."""
        return self._apply(self.changes)

    @cached_property
    def skipped_by_others(self) -> Skips:
        """The ranges that are skipped now only because other jobs have skipped them."""
        own_authors = (self.author, "")
        own = (change for change in self.changes if change.is_lift or change.author in own_authors)
        return self._without(self.ranges, self._apply(own))

    @cached_property
    def _binding_ranges(self) -> Skips:
        return self._apply(change for change in self.changes if change.is_binding)

    def with_skipped(
        self, ranges: Skips, now_us: int, partitions: Iterable[str] = (), *, is_binding: bool = True
    ) -> SkipHistory:
        """Add ranges. `partitions` are those of the job, of which the change keeps the other parts of the same files."""
        parts: Skips = dict.fromkeys(other_parts(ranges, partitions), ())
        time_us = self._next_time_us(now_us)
        return self._with_change(parts | ranges, time_us, is_lift=False, is_binding=is_binding)

    def with_lifted(self, ranges: Skips, now_us: int) -> SkipHistory:
        return self._with_change(ranges, self._next_time_us(now_us), is_lift=True, is_binding=True)

    def with_kept(self, ranges: Skips, now_us: int) -> SkipHistory:
        """Record that an operator wants to keep these records, apart from those that are already skipped."""
        return self.with_lifted(self._without(ranges, self.ranges), now_us)

    def with_undated(self, recorded: Skips) -> SkipHistory:
        """Add those of a checkpoint's ranges that no change mentions. They may be months old, so they are not binding."""
        mentioned = (change.in_offsets(self.offsets_per_record) for change in self.changes)
        unknown = self._without(recorded, union_ranges(*mentioned))
        return self._with_change(unknown, _UNDATED, is_lift=False, is_binding=False)

    def merged(self, other: SkipHistory) -> SkipHistory:
        """Return a copy with the changes of both histories, or this object if it has them all."""
        changes = {*self.changes, *other.changes}
        if len(changes) == len(self.changes):
            return self
        return replace(self, changes=tuple(sorted(changes)))

    def trained_by(self, manifest: Manifest) -> Skips:
        """Return the skipped ranges that a checkpoint has trained on. They are empty if it is clean."""
        ranges = self._binding_ranges
        unmatched = ranges_read_in_another_order(
            ranges, manifest.positions, self.offsets_per_record
        )
        return union_ranges(self._trained(manifest, ranges), unmatched)

    def inherited_by(self, manifest: Manifest) -> Skips:
        """Return the skipped ranges that a checkpoint contains from its warm start, which no rollback can remove."""
        ranges = self._binding_ranges
        contained = self._ranges_of_sources(manifest)
        ends = {name: parts[-1][1] for name, parts in contained.items()}
        return union_ranges(
            intersect_ranges(self._in_partitions(ranges, contained), contained),
            ranges_read_in_another_order(ranges, ends, self.offsets_per_record),
        )

    def contained_in(self, manifest: Manifest, first_event_ts_us: int) -> Skips:
        """Return all ranges that a checkpoint has trained on or inherited."""
        passed = subtract_ranges(_passed_ranges(manifest), {EVENT_TIME: ((0, first_event_ts_us),)})
        trained = self._without(passed, manifest.skips)
        return union_ranges(trained, self._ranges_of_sources(manifest))

    def file_parts(self, own: Iterable[str]) -> set[str]:
        """Return the partitions into which a job with the partitions `own` should divide the files that have ranges.

        Offsets in a sorted or shuffled file mean the same only in the same parts and the same order.
        """
        divisions = [
            [name for name, _ in change.ranges] for change in self.changes if not change.is_lift
        ]
        return other_parts(self.ranges.keys() - {EVENT_TIME}, adoptable_parts(divisions, own))

    def ranges_after(self, manifest: Manifest) -> Skips:
        """Return the ranges that a job leaves out, and records in its checkpoints, if it continues from this one."""
        ahead = self._without(self.ranges, self._trained(manifest, self.ranges))
        return union_ranges(self._left_out_by(manifest), ahead)

    def liftable_at(self, manifest: Manifest) -> Skips:
        """Return the skipped ranges that a checkpoint has trained on, or has not reached yet."""
        not_left_out = self._without(self.ranges, self._left_out_by(manifest))
        return union_ranges(not_left_out, self.inherited_by(manifest))

    def lifted_between(self, earlier: Manifest, later: Manifest) -> Skips:
        """Return the lifted ranges that the later of a job's two checkpoints has trained on since the earlier one."""
        lifted = self._apply(change._replace(is_lift=not change.is_lift) for change in self.changes)
        return subtract_ranges(self._trained(later, lifted), _passed_ranges(earlier))

    def own_part(self, ranges: Skips) -> Skips:
        """Return `ranges` without the records that only other jobs have skipped."""
        return self._without(ranges, self.skipped_by_others)

    def _trained(self, manifest: Manifest, ranges: Skips) -> Skips:
        passed = _passed_ranges(manifest)
        reached = intersect_ranges(self._in_partitions(ranges, passed), passed)
        return subtract_ranges(reached, self._in_partitions(manifest.skips, passed))

    def _left_out_by(self, manifest: Manifest) -> Skips:
        passed = self._in_partitions(_passed_ranges(manifest), manifest.skips)
        return intersect_ranges(manifest.skips, passed)

    def _ranges_of_sources(self, manifest: Manifest) -> Skips:
        """Return all ranges that the sources of a checkpoint's warm start had trained on."""
        inherited = read_inherited_ranges(manifest.description)
        if inherited is None:
            return {}
        return _convert_offsets(
            inherited.ranges, inherited.offsets_per_record, self.offsets_per_record
        )

    def _apply(self, changes: Iterable[SkipChange]) -> Skips:
        skipped: Skips = {}
        for change in changes:
            ranges = change.in_offsets(self.offsets_per_record)
            combine = self._without if change.is_lift else union_ranges
            skipped = combine(skipped, ranges)
        return skipped

    def _with_change(
        self, ranges: Skips, time_us: int, *, is_lift: bool, is_binding: bool
    ) -> SkipHistory:
        if not ranges:
            return self
        items = tuple(sorted(ranges.items()))
        change = SkipChange(
            time_us, is_lift, items, self.offsets_per_record, is_binding, self.author
        )
        return self.merged(SkipHistory((change,)))

    def _next_time_us(self, now_us: int) -> int:
        """Return a time after all known changes, even if this machine's clock is behind."""
        latest_us = self.changes[-1].time_us if self.changes else _UNDATED
        return max(now_us, latest_us + 1)

    def _in_partitions(self, ranges: Skips, partitions: Iterable[str]) -> Skips:
        return ranges_in_partitions(ranges, partitions, self.offsets_per_record)

    def _without(self, ranges: Skips, other: Skips) -> Skips:
        return without_records(ranges, other, self.offsets_per_record)


NO_SKIPS = SkipHistory()


def _convert_offsets(skips: Skips, old_per_record: int, new_per_record: int) -> Skips:
    """Return the ranges for a job that counts another number of offsets for each record."""
    if new_per_record == old_per_record:
        return skips

    def convert(partition: str, offset: int) -> int:
        return offset if partition == EVENT_TIME else -(-offset // old_per_record) * new_per_record

    return {
        name: tuple((convert(name, begin), convert(name, end)) for begin, end in ranges)
        for name, ranges in skips.items()
    }


def _passed_ranges(manifest: Manifest) -> Skips:
    """Return the offsets and event times that any shard of a checkpoint has reached."""
    ends = max_positions([manifest.positions, *(chain.positions for chain in manifest.shards)])
    if manifest.event_ts_us:
        ends[EVENT_TIME] = manifest.event_ts_us + 1
    return {partition: ((0, end),) for partition, end in ends.items()}


def read_skip_history(location: Location, known: SkipHistory = NO_SKIPS) -> SkipHistory:
    """Return the job's own newest history, which may be `known`. Raises StoreError."""
    newer = _RECORD.read_newer(location, known.version)
    return known if newer is None else decode_skip_history(*newer)


def write_skip_history(location: Location, history: SkipHistory, term: int) -> SkipHistory:
    """Store and return the history's next version. `term` is the writer's fencing token. Raises StoreError."""
    version = _RECORD.write(location, encode_skip_history(history), history.version + 1, term)
    return replace(history, version=version)


def pack_skip_history(history: SkipHistory) -> bytes:
    """Serialize a history for a pickled model, without naming any class."""
    return encode_record(FileKind.SKIPS, encode_skip_history(history))


def unpack_skip_history(data: bytes) -> SkipHistory:
    """Read the result of pack_skip_history(). Raises CorruptFileError."""
    fields = FieldReader(SKIPS, decode_record(FileKind.SKIPS, data, SKIPS), SKIPS)
    return decode_skip_history(0, fields)


def encode_skip_history(history: SkipHistory) -> list[object]:
    return [history.offsets_per_record, history.changes]


def decode_skip_history(version: int, fields: FieldReader) -> SkipHistory:
    """Read the fields of encode_skip_history(). Raises CorruptFileError."""
    offsets_per_record = fields.read_int(least=1)
    changes = tuple(map(_decode_change, fields.read_entries("change", 6)))
    return SkipHistory(changes, offsets_per_record, version)


def _decode_change(fields: FieldReader) -> SkipChange:
    time_us = fields.read_time_us()
    is_lift = fields.read_bool()
    ranges = []
    for partition, entry in fields.read_named_entries("partition", 2):
        bounds = entry.read_entries("range", 2)
        ranges.append((partition, tuple((b.read_signed(), b.read_signed()) for b in bounds)))
    offsets_per_record = fields.read_int(least=1)
    is_binding = fields.read_bool()
    author = fields.read_str()
    return SkipChange(time_us, is_lift, tuple(ranges), offsets_per_record, is_binding, author)
