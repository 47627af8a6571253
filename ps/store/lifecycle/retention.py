"""Apply the retention policy: choose the checkpoints and files to delete, and delete them crash-safely.

A file is *reachable* if a kept checkpoint lists it. `order` always lists checkpoints newest first, and a *rank* is an
index into it. The *history* is a set of older checkpoints at growing intervals, which are kept for rollbacks.
A *snapshot* is a named checkpoint, and its file holds a copy of the manifest.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from trilith.base.crash_points import crash_point
from trilith.base.errors import CorruptFileError, StoreError
from trilith.ps.store.inventory import ReachableFiles, age_sort_key, newest_first
from trilith.ps.store.lifecycle.age import ages_from_times
from trilith.ps.store.lifecycle.size_limit import fit_to_size_limit, reachable_files
from trilith.ps.store.names import (
    BASES,
    BLOCKS,
    LEASES,
    MANIFESTS,
    RECENT_EXAMPLES,
    RETIRED,
    base_name,
    block_end_version,
    block_name,
    lease_name,
    manifest_name,
    retired_offset_files,
)
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.catalog import CheckpointCatalog
    from trilith.ps.store.inventory import Inventory
    from trilith.ps.store.lifecycle.age import CheckpointAges
    from trilith.ps.store.location import FileInfo, Location
    from trilith.ps.store.manifest import Manifest, ShardChain

# Pacing does not bound the checkpoints that a lack of memory forces, so their exemption from the size limit has its own.
_MOST_UNTHINNED_BYTES = 1 << 30
# At the slowest pace of a live job, this many checkpoints span over two minutes. They are exempt whatever their size.
_LEAST_UNTHINNED = 3
_MICROSECONDS = 1_000_000
# Only the newest lease matters. The others record recent writers.
_LEASES_KEPT = 8
# The longest gap between older checkpoints, as a fraction of the history. Each can cost a copy of the model.
_LONGEST_GAP = 1 / 4


@dataclass(frozen=True, slots=True)
class PrunePlan:
    """The checkpoints (oldest first) and files that pruning deletes from a checkpoint store.

    files: The snapshot and incremental files that are no longer needed. bytes: Their total size.
    leftovers: Old corrupt manifests, old lock records and abandoned files. prune() sets their leftover_bytes.
    doubtful: The number of checkpoints that look too old but are kept, because their age is uncertain.
    """

    checkpoints: tuple[Cursor, ...] = ()
    files: tuple[str, ...] = ()
    leftovers: tuple[str, ...] = ()
    bytes: int = 0
    leftover_bytes: int = 0
    doubtful: int = 0


def plan_pruning(
    inventory: Inventory,
    limits: KeepSection,
    *,
    now_us: int,
    pinned: Collection[Cursor] = (),
    chains: Sequence[ShardChain] = (),
    writing_since: int | None = None,
    unfinished: Collection[str] = (),
    ages: CheckpointAges | None = None,
    unthinned_s: float | None = None,
) -> PrunePlan:
    """Return the checkpoints and files that the retention policy would delete.

    The newest checkpoint and named snapshots always stay, and count toward the limits. Raises StoreError or
    CorruptFileError if a snapshot is corrupt or a manifest has another format version.

    ages: Checkpoint ages as the running job measured them. If None, use timestamps unless the clock changed.
    pinned: Further checkpoints to keep, such as the one that a job was restored from.
    chains: The running job's current files, which are kept even if no checkpoint references them.
    writing_since: The running job's first fencing token, by default the newest.
    unfinished: The names of the temporary files that this process is not writing.
    unthinned_s: How long a checkpoint is exempt from `limits.copies` after the next one was written.
    """
    _reject_foreign_files(inventory)
    newest = inventory.newest_manifest
    if newest is None:
        return PrunePlan()

    snapshot_checkpoints = set(inventory.pins.values())
    existing_pins = inventory.manifests.keys() & set(pinned)
    pinned = snapshot_checkpoints | existing_pins
    order = [inventory.manifests[at] for at in newest_first(inventory.manifests)]
    if ages is not None:
        ages.drop_missing(order)
    too_old = _certainly_expired(order, limits.age_s, now_us, ages)

    kept, reachable = _select_retained(inventory, limits, too_old, pinned)
    if limits.copies is not None:
        history_of = partial(_thin_out_checkpoints, history_s=limits.history_s)
        exempt = kept & _latest_checkpoints(order, unthinned_s)
        kept = exempt | fit_to_size_limit(inventory, kept, pinned, limits.copies, history_of)
        reachable = reachable_files(inventory, kept)
    # A checkpoint that exists only inside a snapshot has no manifest file to delete.
    dropped = [
        at for at in inventory.manifests if at not in kept and at in inventory.manifest_files
    ]
    reachable.add(chains)

    if writing_since is None:
        writing_since = max((newest.at.generation, *inventory.fencing_tokens))
    files = _unreachable_files(inventory, newest, reachable, writing_since)
    uncertain = _possibly_expired(order, limits.age_s, now_us) - too_old
    return PrunePlan(
        checkpoints=tuple(reversed(newest_first(dropped))),
        files=tuple(name for name, _ in files),
        leftovers=_leftover_files(inventory, kept, unfinished),
        bytes=sum(size for _, size in files),
        doubtful=len(uncertain & (kept - pinned)),
    )


def prune(
    catalog: CheckpointCatalog,
    limits: KeepSection,
    *,
    now_us: int,
    pinned: Collection[Cursor] = (),
    chains: Sequence[ShardChain] = (),
    writing_since: int | None = None,
    ages: CheckpointAges | None = None,
    unthinned_s: float | None = None,
    dry_run: bool = False,
    unused: Callable[[tuple[Cursor, ...]], tuple[Cursor, ...]] = lambda planned: planned,
) -> PrunePlan:
    """Delete the checkpoints and files beyond the limits. Only the lease holder may call this.

    1. List the store and make a plan.
    2. Delete the manifests of the dropped checkpoints.
    3. List the store again, because checkpoints and snapshots made meanwhile need files too.
    4. Delete the blocks and bases that no remaining checkpoint needs.
    5. Delete leftovers.

    A crash leaves only intact checkpoints and unneeded files, which the next run deletes. Returns what was
    deleted, or would be with dry_run. Raises the errors of plan_pruning(), and StoreUnavailableError.

    unused: Given the checkpoints that the plan drops, returns those that no operation is using.
    The other arguments are those of plan_pruning().
    """
    location = catalog.location
    unfinished = location.list_unfinished()
    crash_point("prune.plan")
    planned = plan_pruning(
        catalog.take_inventory(),
        limits,
        now_us=now_us,
        pinned=pinned,
        chains=chains,
        writing_since=writing_since,
        unfinished=[info.name for info in unfinished],
        ages=ages,
        unthinned_s=unthinned_s,
    )
    planned = replace(planned, leftover_bytes=_total_bytes(planned.leftovers, location, unfinished))
    if dry_run:
        return planned

    crash_point("prune.delete_manifests")
    planned = replace(planned, checkpoints=unused(planned.checkpoints))
    location.delete([manifest_name(at) for at in planned.checkpoints])

    crash_point("prune.plan_again")
    inventory = catalog.take_inventory()
    # A policy without limits keeps every remaining checkpoint, so this plan only finds the unreachable files.
    unneeded = plan_pruning(
        inventory,
        KeepSection.only(),
        now_us=now_us,
        chains=chains,
        writing_since=writing_since,
    )

    crash_point("prune.delete_files")
    location.delete(unneeded.files)
    crash_point("prune.delete_leftovers")
    location.delete([*planned.leftovers, *_unused_offset_files(location, inventory)])
    return replace(planned, files=unneeded.files, bytes=unneeded.bytes)


def _leftover_files(
    inventory: Inventory, kept: set[Cursor], unfinished: Collection[str]
) -> tuple[str, ...]:
    """Return old damaged manifests, old leases, and the temporary files of abandoned writes."""
    manifests = map(manifest_name, _old_damaged_checkpoints(inventory, kept))
    leases = map(lease_name, inventory.fencing_tokens[:-_LEASES_KEPT])
    prefixes = (BLOCKS, BASES, MANIFESTS, RETIRED, RECENT_EXAMPLES)
    abandoned = [name for name in unfinished if name.startswith(prefixes)]
    return (*manifests, *leases, *abandoned)


def _unused_offset_files(location: Location, inventory: Inventory) -> list[str]:
    """Return the files of retired offsets that no checkpoint needs. A newer one may be about to be used."""
    used = {
        name
        for manifest in inventory.manifests.values()
        for name in retired_offset_files(manifest.positions)
    }
    if not used:
        return []
    # A name holds a zero-padded fencing token, so names sort from oldest to newest.
    newest_used = max(used)
    unused = {info.name for info in location.list(RETIRED)} - used
    return sorted(name for name in unused if name < newest_used)


def _total_bytes(names: Sequence[str], location: Location, unfinished: Sequence[FileInfo]) -> int:
    if not names:
        return 0
    listed = [*unfinished, *location.list(MANIFESTS), *location.list(LEASES)]
    sizes = {info.name: info.size for info in listed}
    return sum(sizes.get(name, 0) for name in names)


def _reject_foreign_files(inventory: Inventory) -> None:
    """Raise if a checkpoint has another format version or a snapshot is corrupt, because its needs are unknown."""
    if inventory.foreign:
        name = min(inventory.foreign)
        raise StoreError(
            f"{inventory.faults[name]}; nothing was deleted, because that checkpoint may need any file"
        )
    for name in sorted(inventory.snapshot_files):
        if name in inventory.faults:
            raise CorruptFileError(
                name,
                f"{inventory.faults[name]}; nothing was deleted, because this snapshot may keep any "
                "checkpoint. Delete the snapshot, and create it again if its checkpoint still exists",
            )


def _certainly_expired(
    order: Sequence[Manifest], limit_s: float | None, now_us: int, ages: CheckpointAges | None
) -> set[Cursor]:
    """Return the checkpoints that are certainly older than the age limit."""
    if limit_s is None:
        return set()
    ages_s = ages_from_times(order, now_us) if ages is None else ages.ages(order, limit_s)
    return {at for at, age_s in (ages_s or {}).items() if age_s > limit_s}


def _possibly_expired(order: Sequence[Manifest], limit_s: float | None, now_us: int) -> set[Cursor]:
    """Return the checkpoints, except the newest, whose timestamps are older than the limit or in the future."""
    if limit_s is None:
        return set()
    limit_us = limit_s * _MICROSECONDS
    return {
        manifest.at for manifest in order[1:] if not 0 <= now_us - manifest.created_us <= limit_us
    }


def _select_retained(
    inventory: Inventory, limits: KeepSection, too_old: set[Cursor], pinned: set[Cursor]
) -> tuple[set[Cursor], ReachableFiles]:
    """Return the checkpoints to keep and the files that they need.

    The newest and the pinned checkpoints are always kept. The recent ones and the history follow, newest first, until one
    exceeds the byte limit.
    """
    reachable = ReachableFiles(inventory)
    kept: set[Cursor] = set()

    def keep(at: Cursor) -> None:
        kept.add(at)
        reachable.add(inventory.manifests[at].shards)

    order = newest_first(inventory.manifests)
    for at in sorted({*order[:1], *pinned}, key=age_sort_key, reverse=True):
        keep(at)

    history = _thin_out_checkpoints([inventory.manifests[at] for at in order], limits.history_s)
    for rank, at in enumerate(order):
        is_recent = limits.checkpoints is None or rank < limits.checkpoints
        is_wanted = (is_recent or at in history) and at not in too_old
        if at in kept or not is_wanted:
            continue
        if limits.bytes is not None:
            total_bytes = reachable.bytes + reachable.added_bytes(inventory.manifests[at])
            if total_bytes > limits.bytes:
                break
        keep(at)
    return kept, reachable


def _latest_checkpoints(order: Sequence[Manifest], period_s: float | None) -> set[Cursor]:
    """Return the checkpoints that were the newest at some moment of the period before the newest one was written.

    The period is cut short if its changes are too large.
    """
    if period_s is None:
        return set()

    latest: set[Cursor] = set()
    age_us = 0
    size_bytes = 0
    for newer, older in pairwise(order):
        size_bytes += newer.bytes_written
        is_too_large = size_bytes > _MOST_UNTHINNED_BYTES and len(latest) >= _LEAST_UNTHINNED
        if is_too_large or age_us >= period_s * _MICROSECONDS:
            break
        latest.add(older.at)
        age_us += max(newer.created_us - older.created_us, 0)  # the clock may have been set back
    return latest


def _thin_out_checkpoints(order: Sequence[Manifest], history_s: float | None) -> set[Cursor]:
    """Thin out checkpoints, given newest first, so that no gap is longer than the age of its newer end.

    Ages are sums of gaps. Downtime or a clock jump counts as one longest gap, so it cannot expire the history.
    No gap grows beyond that longest gap either. Of the ages 0 to 8 in a long history, 1, 2, 4 and 8 are returned.

    The result includes the newest checkpoint only if there is no other, because callers keep it anyway.
    """
    if history_s is None:
        return set()
    history_us = history_s * _MICROSECONDS
    longest_us = int(history_us * _LONGEST_GAP)
    gaps_us = (newer.created_us - older.created_us for newer, older in pairwise(order))
    clamped_gaps_us = (min(max(gap_us, 0), longest_us) for gap_us in gaps_us)
    ages_us = [0, *accumulate(clamped_gaps_us)]

    # Start with the first checkpoint beyond the history, or else with the oldest, and move toward the newest.
    within_history = sum(age_us < history_us for age_us in ages_us)
    oldest_rank = min(within_history, len(order) - 1)
    ranks = [oldest_rank]
    for rank in range(oldest_rank - 1, 0, -1):
        # Dropping this checkpoint would leave a gap from its newer neighbor to the one that was kept last.
        newer_age_us = ages_us[rank - 1]
        gap_if_dropped_us = ages_us[ranks[-1]] - newer_age_us
        if gap_if_dropped_us > min(newer_age_us, longest_us):
            ranks.append(rank)
    return {order[rank].at for rank in ranks}


def _unreachable_files(
    inventory: Inventory, newest: Manifest, reachable: ReachableFiles, writing_since: int
) -> list[tuple[str, int]]:
    """Return the name and size of each data file that no kept or upcoming checkpoint needs.

    writing_since: The running job's first fencing token. Its files that are newer than the last checkpoint are kept.
    """
    # A compaction may have just written a merged block or a base snapshot at any of these versions.
    current_versions = {chain.shard: set(chain.blocks) for chain in newest.shards}

    def is_in_next_checkpoint(at: Cursor) -> bool:
        return at.epoch > newest.at.epoch and at.generation >= writing_since

    files = [
        (block_name(shard, at), size)
        for (shard, at), size in sorted(inventory.blocks.items())
        if (shard, at) not in reachable.blocks
        and not is_in_next_checkpoint(at)
        and block_end_version(at) not in current_versions.get(shard, ())
    ]
    files += [
        (base_name(shard, at), size)
        for (shard, at), size in sorted(inventory.bases.items())
        if (shard, at) not in reachable.bases
        and not is_in_next_checkpoint(at)
        and at not in current_versions.get(shard, ())
    ]
    return files


def _old_damaged_checkpoints(inventory: Inventory, kept: set[Cursor]) -> list[Cursor]:
    """Return the checkpoints with a damaged manifest that are older than all kept ones."""
    oldest = min(map(age_sort_key, kept))
    damaged = (at for at in inventory.manifest_files if manifest_name(at) in inventory.faults)
    return [at for at in damaged if age_sort_key(at) < oldest]
