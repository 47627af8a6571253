"""Keep large layers in one version on all shards (docs/design/replicas.md#layers)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.units import WarningLevel, WarningMessage
from trilith.ps.shard.layer_sync import keepable_layers

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.block.block import Block, Cursor

# A replay after a failure usually ends sooner.
_WARN_AFTER_S = 60.0


class LeftOutCheckpoints:
    """Tracks a series of checkpoints that are left out for lack of one version of the layers. Not thread-safe."""

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._since_s: float | None = None
        self._has_warned = False

    @property
    def includes_latest(self) -> bool:
        """Whether the latest checkpoint was left out."""
        return self._since_s is not None

    def record(self) -> None:
        """Record that a checkpoint is left out, and warn once if the series is long."""
        now_s = self._job.clock.monotonic_s()
        if self._since_s is None:
            self._since_s = now_s

        waited_s = now_s - self._since_s
        if waited_s >= _WARN_AFTER_S and not self._has_warned:
            self._has_warned = True
            self._job.notify(
                WarningMessage(
                    f"no checkpoint has been saved for {waited_s:.0f} s, because the shards do "
                    "not have one version of the layers; check that the workers and shards are up and catching up",
                    WarningLevel.JOB,
                )
            )

    def reset(self) -> None:
        self._since_s = None
        self._has_warned = False


def find_layer_keeper(job: CoordinatorContext) -> int | None:
    """Return the worker that may keep the layers, which is the only one that has partitions, or else None."""
    if not keepable_layers(job.layout.specs) or job.ownership.taking_turns():
        return None
    owners = set(job.ownership.partition_owners().values())
    return owners.pop() if len(owners) == 1 else None


def is_one_version(heads: Mapping[int, Block], sealed: Mapping[int, Cursor], shards: int) -> bool:
    """Return whether every shard has saved the version that was just sealed, at one moment or at equal offsets.

    heads: The header of the last version that each shard has saved. It is older if the newest one lacks its layers.
    sealed: The version that each shard has sealed.
    """
    if len(heads) < shards or any(head.cursor != sealed[shard] for shard, head in heads.items()):
        return False

    first = heads[0]
    is_one_moment = all(head.sealed_us == first.sealed_us for head in heads.values())
    return is_one_moment or all(head.positions == first.positions for head in heads.values())
