"""Thin out checkpoints until the store fits into a multiple of the model's size (docs/design/checkpoints.md#retention)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.store.inventory import ReachableFiles, newest_first

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.inventory import Inventory
    from trilith.ps.store.manifest import Manifest

# A small model's blocks reach 16 MiB before they are compacted, so its store needs this much for a history.
LEAST_BYTES = 128 << 20
# Until the next pruning, the store grows by a base snapshot and by the blocks before and during its writing.
_GROWTH_COPIES = 4


def reachable_files(inventory: Inventory, checkpoints: Iterable[Cursor]) -> ReachableFiles:
    """Return the files that these checkpoints need."""
    files = ReachableFiles(inventory)
    for at in newest_first(checkpoints):
        files.add(inventory.manifests[at].shards)
    return files


def fit_to_size_limit(
    inventory: Inventory,
    kept: set[Cursor],
    pinned: Collection[Cursor],
    copies: float,
    history_of: Callable[[Sequence[Manifest]], set[Cursor]],
) -> set[Cursor]:
    """Return the checkpoints of `kept` that fit: first a history, and then the latest ones.

    pinned: Checkpoints that stay, in addition to the limit. history_of: Thins out checkpoints, newest first.
    """
    order = [inventory.manifests[at] for at in newest_first(kept)]
    # The largest model counts, so that an accident that empties the model does not delete its history.
    model_bytes = max(
        sum(inventory.bases.get(key, 0) for key in _base_ids(manifest)) for manifest in order
    )
    # A model may have outgrown its base snapshots, or have none yet. A block holds each row at most once.
    blocks = (
        max((inventory.blocks.get((chain.shard, at), 0) for at in chain.blocks), default=0)
        for chain in order[0].shards
    )
    model_bytes = max(model_bytes, sum(blocks), *(manifest.rows_bytes for manifest in order))
    limit_bytes = max((copies - _GROWTH_COPIES) * model_bytes, LEAST_BYTES)
    fixed = {order[0].at, *pinned}
    # If the newest checkpoint alone exceeds the limit, deleting those that share its files frees nothing.
    most_bytes = max(
        limit_bytes + reachable_files(inventory, pinned).bytes,
        reachable_files(inventory, fixed).bytes,
    )
    if reachable_files(inventory, kept).bytes <= most_bytes:
        return kept
    history = newest_first(history_of(_drop_longer_chains(order)) - fixed)
    while (files := reachable_files(inventory, [*fixed, *history])).bytes > most_bytes and history:
        ages_us = [order[0].created_us - inventory.manifests[at].created_us for at in history]
        del history[_most_redundant_index(ages_us)]
    found = {*fixed, *history}
    for manifest in order:
        if files.bytes + files.added_bytes(manifest) > most_bytes:
            break
        files.add(manifest.shards)
        found.add(manifest.at)
    return found


def _base_ids(manifest: Manifest) -> tuple[tuple[int, Cursor], ...]:
    return tuple((chain.shard, chain.base) for chain in manifest.shards if chain.base is not None)


def _drop_longer_chains(order: Sequence[Manifest]) -> list[Manifest]:
    """Omit each checkpoint for which one of a similar age has the same base snapshots and fewer blocks."""
    first = {_base_ids(manifest): manifest for manifest in order}
    now_us = order[0].created_us
    return [
        manifest
        for manifest in order
        if (oldest := first[_base_ids(manifest)]) is manifest
        or manifest is order[0]
        or 4 * (manifest.created_us - oldest.created_us) > now_us - manifest.created_us
    ]


def _most_redundant_index(ages_us: Sequence[int]) -> int:
    """Return the index of the age whose neighbors are closest in ratio. The oldest is chosen last."""
    newer_us = [0, *ages_us]
    ratios = [older / max(newer, 1) for newer, older in zip(newer_us, ages_us[1:], strict=False)]
    return ratios.index(min(ratios)) if ratios else 0
