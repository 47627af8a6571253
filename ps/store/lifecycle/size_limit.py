"""Thin out checkpoints until the store fits into a multiple of the model's size (docs/design/checkpoints.md#retention).

`order` always lists checkpoints newest first. The *history* is a set of older checkpoints at growing intervals, which are
kept for rollbacks. Checkpoints share files, so the size of a set of them is that of the files that any of them needs.
"""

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
# Two checkpoints have a similar age if the newer one's age is at least this multiple of the time between them.
_SIMILAR_AGE_RATIO = 4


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

    The newest checkpoint always stays.

    pinned: Checkpoints that always stay, and whose files do not count toward the limit.
    copies: The limit, as a multiple of the model's size.
    history_of: Chooses the history from checkpoints, which are given newest first.
    """
    order = [inventory.manifests[at] for at in newest_first(kept)]
    limit_bytes = max((copies - _GROWTH_COPIES) * _model_bytes(inventory, order), LEAST_BYTES)
    required = {order[0].at, *pinned}
    # If the newest checkpoint alone exceeds the limit, deleting those that share its files frees nothing.
    most_bytes = max(
        limit_bytes + reachable_files(inventory, pinned).bytes,
        reachable_files(inventory, required).bytes,
    )
    if reachable_files(inventory, kept).bytes <= most_bytes:
        return kept

    # Thin out the history further until it fits.
    history = newest_first(history_of(_drop_longer_chains(order)) - required)
    files = reachable_files(inventory, [*required, *history])
    while history and files.bytes > most_bytes:
        ages_us = [order[0].created_us - inventory.manifests[at].created_us for at in history]
        del history[_most_redundant_index(ages_us)]
        files = reachable_files(inventory, [*required, *history])

    # Fill the remaining space with the latest checkpoints.
    retained = {*required, *history}
    for manifest in order:
        if files.bytes + files.added_bytes(manifest) > most_bytes:
            break
        files.add(manifest.shards)
        retained.add(manifest.at)
    return retained


def _model_bytes(inventory: Inventory, order: Sequence[Manifest]) -> int:
    """Estimate the model's size from its checkpoints, given newest first.

    The largest model counts, so that an accident that empties the model does not delete its history.
    """
    base_bytes = max(
        sum(inventory.bases.get(key, 0) for key in _base_ids(manifest)) for manifest in order
    )
    described_bytes = max(manifest.model_bytes for manifest in order)

    # A model may have outgrown its base snapshots, or have none yet. A block holds each row at most once.
    largest_blocks_bytes = 0
    for chain in order[0].shards:
        sizes = [inventory.blocks.get((chain.shard, at), 0) for at in chain.blocks]
        largest_blocks_bytes += max(sizes, default=0)
    return max(base_bytes, largest_blocks_bytes, described_bytes)


def _base_ids(manifest: Manifest) -> tuple[tuple[int, Cursor], ...]:
    return tuple((chain.shard, chain.base) for chain in manifest.shards if chain.base is not None)


def _drop_longer_chains(order: Sequence[Manifest]) -> list[Manifest]:
    """Omit each checkpoint for which one of a similar age has the same base snapshots and fewer blocks."""
    # The order is newest first, so the last entry of each key, which wins, is the oldest.
    oldest_by_bases = {_base_ids(manifest): manifest for manifest in order}
    newest = order[0]

    kept = []
    for manifest in order:
        oldest = oldest_by_bases[_base_ids(manifest)]
        age_us = newest.created_us - manifest.created_us
        has_similar_age = age_us >= _SIMILAR_AGE_RATIO * (manifest.created_us - oldest.created_us)
        if manifest is newest or manifest is oldest or not has_similar_age:
            kept.append(manifest)
    return kept


def _most_redundant_index(ages_us: Sequence[int]) -> int:
    """Return the index of the age whose neighbors are closest in ratio. The oldest is chosen last."""
    if len(ages_us) < 2:
        return 0
    # The ages ascend. The ages [1, 2, 3, 12] give the ratios [2/1, 3/1, 12/2], and the oldest has none. The first age has
    # the newest checkpoint as its newer neighbor, whose age of 0 counts as 1.
    newer_neighbors_us = [0, *ages_us[:-2]]
    older_neighbors_us = ages_us[1:]
    ratios = [
        older_us / max(newer_us, 1)
        for newer_us, older_us in zip(newer_neighbors_us, older_neighbors_us, strict=True)
    ]
    return ratios.index(min(ratios))
