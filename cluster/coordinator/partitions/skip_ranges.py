"""Validate the stream ranges that a job skips after a rollback.

`Skips` maps each partition to half-open ranges (begin, end) of offsets. Under the special key EVENT_TIME, the ranges
are event times in microseconds. A manifest lacks the offsets of deleted input files, which load_retired_offsets()
adds from the store.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.formatting import format_timestamp, list_names, summarize_reasons
from trilith.ingest.sources.file_access.parts import FilePart
from trilith.ingest.sources.ordering.passes import (
    SourcePass,
    skipped_ranges_in_pass,
    strip_pass_suffix,
)
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.models.external import NO_MODEL
from trilith.ps.store.names import retired_offset_files
from trilith.ps.store.records.retired import expand_retired_offsets, load_retired_offsets
from trilith.ps.store.removals.ranges import subtract_ranges, union_ranges
from trilith.ps.stream import EVENT_TIME, display_name, display_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.job.plan import Plan
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.stream import Positions

_NAMES_SHOWN = 10


def resolve_skip_ranges(
    plan: Plan, store: CheckpointStore, target: Manifest, skips: Skips
) -> Skips:
    """Return the ranges of a rollback to `target` under the full names of their partitions.

    Raises SpecError if `skips` names an unknown partition, or records that the checkpoint has trained on.
    """
    if skips and not plan.task.has_model:
        raise SpecError(
            f"{NO_MODEL}, so it cannot skip records; run ps-admin restore instead, and leave them out "
            "in your loop"
        )
    if EVENT_TIME in skips and isinstance(plan.examples.event_time, OffsetClock):
        raise SpecError(
            "cannot skip a range of event times, because the job has no event_time column; give offsets "
            "with --skip"
        )

    passes = plan.train.passes
    known = list(plan.source.partitions())
    for number in range(1, passes):
        known += SourcePass(plan.source, number).partitions()
    target = replace(target, positions=load_retired_offsets(store.location, target.positions))

    # The guard also skips records of files that have been deleted since.
    offsets_now = {}
    if skips:
        offsets_now = load_retired_offsets(store.location, store.require_checkpoint().positions)
    resolved = []
    for name, ranges in skips.items():
        is_exact_name = name in offsets_now or name == EVENT_TIME
        partition = name if is_exact_name else _find_partition(name, known)
        resolved.append({partition: ranges})
    skips = union_ranges(*resolved)

    trained = _trained_ranges(target, skips, passes)
    if trained:
        before = _last_epoch_before_skips(store, skips, passes)
        parts = summarize_reasons(_describe_ranges(target, name, trained) for name in trained)
        advice = (
            "no retained checkpoint precedes those records"
            if before is None
            else f"roll back to checkpoint {before}, the newest that precedes those records"
        )
        raise SpecError(
            f"checkpoint {target.at.epoch} has already trained on records that you want to skip, so "
            f"they would stay in the model: {parts}; {advice}"
        )
    return skips


def skip_ranges_since(store: CheckpointStore, good: Manifest, present: Manifest) -> Skips:
    """Return the ranges to skip after a rollback to `good` that drops all records up to `present`.

    In each partition, they start at the highest offset of any shard in `good`, and end at the offset of `present`.
    They also include the ranges that `present` skips beyond that start. Raises SpecError if `good` has trained on
    a range that `present` skips, because returning to it would undo an operator's rollback.
    """
    good = replace(good, positions=load_retired_offsets(store.location, good.positions))
    if _trained_ranges(good, present.skips, passes=1):
        raise SpecError(
            f"not rolling back to checkpoint {good.at.epoch}, which has trained on records that an "
            "operator's rollback removed; check the model, and then run ps-admin resume publishing"
        )

    # Take everything that `present` has read or skips, in the partitions for which it has an offset.
    ends = load_retired_offsets(store.location, present.positions)
    read: Skips = {name: ((0, end),) for name, end in ends.items() if end}
    read_or_skipped = {
        name: ranges
        for name, ranges in union_ranges(read, present.skips).items()
        if name in ends or name == EVENT_TIME
    }

    passed_by_good: Skips = {name: ((0, _max_position(good, name)),) for name in read_or_skipped}
    return subtract_ranges(read_or_skipped, passed_by_good)


def _find_partition(name: str, known: Sequence[str]) -> str:
    """Resolve a partition or file name to a partition. Raises SpecError."""
    if name in known:
        return name

    matches = [
        partition
        for partition, title in display_names(known).items()
        if name in (title, display_name(partition))
    ]
    if len(matches) == 1 and FilePart.from_name(strip_pass_suffix(matches[0])).order is not None:
        raise SpecError(
            f"cannot skip records by their numbers in {name}, because it is shuffled; to skip positions "
            f"of the shuffled order, name the partition {matches[0]}"
        )
    if len(matches) == 1:
        return matches[0]
    raise SpecError(
        f"cannot skip records: the stream has {'several partitions' if matches else 'no partition'} "
        f"{name!r}; choose from {list_names(matches or known, _NAMES_SHOWN)}"
    )


def _trained_ranges(manifest: Manifest, skips: Skips, passes: int) -> Skips:
    """Return the parts of these ranges that any shard of the checkpoint trained on, in any pass."""
    # Clip the ranges to the part that the checkpoint has passed, and then remove the ranges that it skipped.
    # Clipping reverses a range that lies wholly ahead, and subtract_ranges() drops such ranges.
    passed = {
        partition: tuple(
            (begin, min(end, _max_position(manifest, partition))) for begin, end in ranges
        )
        for partition, ranges in _skips_in_all_passes(skips, passes).items()
    }
    return subtract_ranges(passed, _skips_in_all_passes(manifest.skips, passes))


def _last_epoch_before_skips(store: CheckpointStore, skips: Skips, passes: int) -> int | None:
    """Return the number of the newest checkpoint that trained on no record in `skips`, or None."""
    with store.open_catalog() as catalog:
        manifests = catalog.take_inventory().oldest_first()

    @cache
    def read_retired_offsets(file: str) -> Positions:
        # Offsets that consist only of the file's sum expand to just the offsets in that file.
        return load_retired_offsets(store.location, {file: 0})

    for manifest in reversed(manifests):
        positions = manifest.positions
        for file in retired_offset_files(positions):
            positions = expand_retired_offsets(positions, read_retired_offsets(file))
        if not _trained_ranges(replace(manifest, positions=positions), skips, passes):
            return manifest.at.epoch
    return None


def _max_position(manifest: Manifest, partition: str) -> int:
    """Return the first offset or event time that no shard of the checkpoint has trained on."""
    if partition == EVENT_TIME:
        return manifest.event_ts_us + 1
    return max(
        manifest.positions.get(partition, 0),
        *(chain.positions.get(partition, 0) for chain in manifest.shards),
    )


def _skips_in_all_passes(skips: Skips, passes: int) -> Skips:
    return union_ranges(*(skipped_ranges_in_pass(skips, number) for number in range(passes)))


def _describe_ranges(manifest: Manifest, partition: str, trained: Skips) -> str:
    if partition == EVENT_TIME:
        return f"it has reached the event time {format_timestamp(manifest.event_ts_us)} UTC"
    ranges = ", ".join(f"{begin:,} to {end:,}" for begin, end in trained[partition])
    return (
        f"{ranges} of {display_name(partition)}, where the checkpoint is at "
        f"{_max_position(manifest, partition):,}"
    )
