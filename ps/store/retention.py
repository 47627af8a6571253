"""Retention: decides which checkpoints and files to delete, and deletes them crash-safely."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, StoreError
from trilith.ps.store.age import ages_by_stamps
from trilith.ps.store.inventory import ReachableFiles, age_order, newest_first
from trilith.ps.store.names import (
    BASES,
    BLOCKS,
    LEASES,
    MANIFESTS,
    base_name,
    block_name,
    lease_name,
    manifest_name,
)
from trilith.ps.store.settings import KeepSection

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.age import CheckpointAges
    from trilith.ps.store.catalog import Catalog
    from trilith.ps.store.inventory import Inventory
    from trilith.ps.store.location import FileInfo, Location
    from trilith.ps.store.manifest import Manifest, ShardChain

_MICROSECONDS = 1_000_000
# Only the newest lease has a meaning; the others show who wrote recently.
_LEASES_KEPT = 8


@dataclass(frozen=True, slots=True)
class PrunePlan:
    """What pruning deletes. checkpoints: oldest first. files: unneeded blocks and bases.

    leftovers: damaged manifests older than everything kept, old leases, and unfinished files of
    dead writers. bytes: of files. leftover_bytes: of leftovers; set by prune(). doubtful: how many
    checkpoints stay that the wall clock says are too old, as it was set or the job stood still.
    """

    checkpoints: tuple[Cursor, ...] = ()
    files: tuple[str, ...] = ()
    leftovers: tuple[str, ...] = ()
    bytes: int = 0
    leftover_bytes: int = 0
    doubtful: int = 0


def plan(
    inventory: Inventory,
    limits: KeepSection,
    *,
    now_us: int,
    pinned: Collection[Cursor] = (),
    chains: Sequence[ShardChain] = (),
    writing_since: int | None = None,
    unfinished: Collection[str] = (),
    ages: CheckpointAges | None = None,
) -> PrunePlan:
    """What pruning would delete. now_us: wall time. ages: those that the living writer knows; None:
    they go by wall times, and not at all if the clock was set.

    limits: on ages since checkpoints were committed, where those are known for sure, and on all bases and blocks that
    checkpoints need. The newest checkpoint and those with snapshots stay, and count.

    pinned: checkpoints to keep, as snapshots are: the one a job was restored from, until it
    commits. chains: the living writer's, whose files are kept, named by a checkpoint or not.
    writing_since: the first generation in which the living writer wrote; None: the newest.
    unfinished: unfinished files.

    Raises StoreError or CorruptFileError if a file that may need others cannot be read: another
    release's manifest or snapshot, or a damaged snapshot.
    """
    _refuse_what_cannot_be_read(inventory)
    newest = inventory.newest
    if newest is None:
        return PrunePlan()
    pinned = {*inventory.pins.values(), *inventory.manifests.keys() & set(pinned)}
    order = [inventory.manifests[at] for at in newest_first(inventory.manifests)]
    if ages is not None:
        ages.forget(order)
    too_old = _too_old(order, limits.age_s, now_us, ages)
    kept, reachable = _kept(inventory, limits, too_old, pinned)
    gone = [at for at in inventory.manifests if at not in kept and at in inventory.manifest_files]
    reachable.add(chains)
    own = max((newest.at.generation, *inventory.fencing_tokens))
    files = _unreachable(
        inventory, newest, reachable, own if writing_since is None else writing_since
    )
    return PrunePlan(
        checkpoints=tuple(reversed(newest_first(gone))),
        files=tuple(name for name, _ in files),
        leftovers=(
            *(manifest_name(at) for at in _old_damaged(inventory, kept)),
            *(lease_name(generation) for generation in inventory.fencing_tokens[:-_LEASES_KEPT]),
            *(name for name in unfinished if name.startswith((BLOCKS, BASES, MANIFESTS))),
        ),
        bytes=sum(size for _, size in files),
        doubtful=len((_seemingly_old(order, limits.age_s, now_us) - too_old) & kept - pinned),
    )


def prune(
    catalog: Catalog,
    limits: KeepSection,
    *,
    now_us: int,
    pinned: Collection[Cursor] = (),
    chains: Sequence[ShardChain] = (),
    writing_since: int | None = None,
    ages: CheckpointAges | None = None,
    dry_run: bool = False,
    on_step: Callable[[str], None] | None = None,
) -> PrunePlan:
    """Delete what is beyond the limits. Only the holder of the store's lease may call this:

    1. survey the store, and decide
    2. delete the manifests of the checkpoints to delete
    3. survey again: checkpoints and snapshots made meanwhile need files, too
    4. delete the blocks and bases that no remaining checkpoint needs
    5. delete leftovers

    A crash between two steps leaves only whole checkpoints, and files that nothing needs, which the
    next pruning deletes. on_step: called with the name of each step after it, for crash tests.
    Returns what was deleted, or (dry_run) would be. Raises what plan() raises, and
    StoreUnavailableError.
    """
    step = on_step or _ignore
    location = catalog.location
    unfinished = location.list_unfinished()
    planned = plan(  # 1
        catalog.survey(),
        limits,
        now_us=now_us,
        pinned=pinned,
        chains=chains,
        writing_since=writing_since,
        unfinished=[info.name for info in unfinished],
        ages=ages,
    )
    planned = replace(planned, leftover_bytes=_bytes_of(planned.leftovers, location, unfinished))
    if dry_run:
        return planned
    step("prune.1")
    location.delete([manifest_name(at) for at in planned.checkpoints])  # 2
    step("prune.2")
    left = plan(  # 3
        catalog.survey(),
        KeepSection(checkpoints=None),
        now_us=now_us,
        chains=chains,
        writing_since=writing_since,
    )
    step("prune.3")
    location.delete(left.files)  # 4
    step("prune.4")
    location.delete(planned.leftovers)  # 5
    step("prune.5")
    return replace(planned, files=left.files, bytes=left.bytes)


def _bytes_of(names: Sequence[str], location: Location, unfinished: Sequence[FileInfo]) -> int:
    if not names:
        return 0
    listed = [*unfinished, *location.list(MANIFESTS), *location.list(LEASES)]
    sizes = {info.name: info.size for info in listed}
    return sum(sizes.get(name, 0) for name in names)


def _refuse_what_cannot_be_read(inventory: Inventory) -> None:
    for name in sorted(inventory.foreign):
        raise StoreError(f"{inventory.faults[name]}; it may need any file, so nothing is deleted")
    for name in sorted(inventory.snapshot_files):
        if name in inventory.faults:
            raise CorruptFileError(
                name,
                f"{inventory.faults[name]}; it may keep any checkpoint, so nothing is deleted: "
                "delete that snapshot, and create it again if its checkpoint still exists",
            )


def _too_old(
    order: Sequence[Manifest], limit_s: float | None, now_us: int, ages: CheckpointAges | None
) -> set[Cursor]:
    """The checkpoints that are beyond the limit of age for sure."""
    if limit_s is None:
        return set()
    found = ages_by_stamps(order, now_us) if ages is None else ages.ages(order, limit_s)
    return {at for at, age_s in (found or {}).items() if age_s > limit_s}


def _seemingly_old(order: Sequence[Manifest], limit_s: float | None, now_us: int) -> set[Cursor]:
    """The checkpoints that the wall clock says are beyond the limit, or of the future."""
    if limit_s is None:
        return set()
    limit_us = limit_s * _MICROSECONDS
    return {each.at for each in order[1:] if not 0 <= now_us - each.created_us <= limit_us}


def _kept(
    inventory: Inventory, limits: KeepSection, too_old: set[Cursor], pinned: set[Cursor]
) -> tuple[set[Cursor], ReachableFiles]:
    """The checkpoints to keep, and the files that they need."""
    reachable = ReachableFiles(inventory)
    kept: set[Cursor] = set()

    def keep(at: Cursor) -> None:
        kept.add(at)
        reachable.add(inventory.manifests[at].shards)

    order = newest_first(inventory.manifests)
    for at in sorted({*order[:1], *pinned}, key=age_order, reverse=True):
        keep(at)
    for rank, at in enumerate(order):
        if at in kept:
            continue
        manifest = inventory.manifests[at]
        if limits.checkpoints is not None and rank >= limits.checkpoints:
            break
        if at in too_old:
            continue
        if limits.bytes is not None and reachable.bytes + reachable.added(manifest) > limits.bytes:
            break
        keep(at)
    return kept, reachable


def _unreachable(
    inventory: Inventory, newest: Manifest, reachable: ReachableFiles, own: int
) -> list[tuple[str, int]]:
    """(name, bytes) of blocks and bases that neither a kept checkpoint nor the next one needs.

    The next checkpoint may need what the living writer has written since the newest: blocks and
    bases newer than it, and bases of the newest chains, made by compaction. own: the first
    generation in which that writer wrote; blocks it sealed in any generation since then may not be
    committed yet.
    """
    chains = {chain.shard: set(chain.blocks) for chain in newest.shards}

    def is_of_the_next_checkpoint(at: Cursor) -> bool:
        return at.epoch > newest.at.epoch and at.generation >= own

    files = [
        (block_name(shard, at), size)
        for (shard, at), size in sorted(inventory.blocks.items())
        if (shard, at) not in reachable.blocks and not is_of_the_next_checkpoint(at)
    ]
    files += [
        (base_name(shard, at), size)
        for (shard, at), size in sorted(inventory.bases.items())
        if (shard, at) not in reachable.bases
        and not is_of_the_next_checkpoint(at)
        and at not in chains.get(shard, ())
    ]
    return files


def _old_damaged(inventory: Inventory, kept: set[Cursor]) -> list[Cursor]:
    oldest = min(map(age_order, kept))
    damaged = (at for at in inventory.manifest_files if manifest_name(at) in inventory.faults)
    return [at for at in damaged if age_order(at) < oldest]


def _ignore(step: str) -> None:
    del step
