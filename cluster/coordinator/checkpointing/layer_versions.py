"""Keep large layers in one version on all shards (docs/design/replicas.md#layers)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.shard.layer_sync import keepable_layers

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.block.block import Block, Cursor


def find_layer_keeper(job: CoordinatorContext) -> int | None:
    """Return the worker that may keep the layers, which is the only one that has partitions, or else None."""
    if not keepable_layers(job.layout.specs) or job.ownership.taking_turns():
        return None
    owners = set(job.ownership.partition_owners().values())
    return owners.pop() if len(owners) == 1 else None


def is_one_version(heads: Mapping[int, Block], sealed: Mapping[int, Cursor]) -> bool:
    """Return whether every shard has saved the version that was just sealed, at one moment or at equal offsets.

    heads: The header of the last version that each shard has saved. It is older if the newest one lacks its layers.
    sealed: The version that each shard has sealed.
    """
    if any(head.cursor != sealed[shard] for shard, head in heads.items()):
        return False

    first = heads[0]
    is_one_moment = all(head.sealed_us == first.sealed_us for head in heads.values())
    return is_one_moment or all(head.positions == first.positions for head in heads.values())
