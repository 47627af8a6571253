"""Hold back each shard's layers until all shards have sent the same version (docs/design/replicas.md#layers).

*Layers* are the dense weights, which are spread over the shards. Large layers are sent less often than rows, so a
block is in one of three states:

- It `lacks_layers`: the shard's layers have changed, but the block omits them.
- It has `dense` entries, which are the changed layers, or all layers in a base snapshot.
- It has neither, so the previous layers are still current.

Each shard's newest layers are therefore valid for an interval of seal times. If the intervals of all shards overlap,
the layers belong to one version and are served together. Otherwise, the previous layers stay in service. Heartbeats
pass `requests` to the coordinator, to get an early sync of the layers.

For example, shard 0 sends new layers at time 10 and an unchanged version at 20, so they are valid from 10 to 20. By
their times, they match new layers that shard 1 sends at 20, but not those that it sends at 30.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import ForeignBlockError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.ps.block.block import Block
    from trilith.ps.stream import Positions
    from trilith.serving.replica.freshness import ShardVersion
    from trilith.serving.replica.shard_set import ShardSet


@dataclass(slots=True)
class _ShardLayers:
    """The newest dense weights from one shard. They belong to all versions sealed from first_us to last_us.

    version, positions: The last of those versions and its stream offsets, if they are known.
    is_behind: Whether a later version has arrived without its layers.
    is_restored: Whether these are a new leader's first layers, which can be much older than their version.
    """

    weights: Mapping[str, F32]
    first_us: int
    last_us: int
    version: ShardVersion
    positions: Positions | None
    is_behind: bool = False
    is_restored: bool = False


class LayerVersions:
    """The layers that a replica has received and those that it serves. Not thread-safe.

    sealed_us: The time of the served layers' version, or None until all shards have sent one version.
    requests: Increases whenever the replica needs another sync to get layers of one version.
    """

    def __init__(self) -> None:
        self.sealed_us: int | None = None
        self.requests = 0
        # By shard number: the newest layers, and the layers in service.
        self._received: dict[int, _ShardLayers] = {}
        self._served: dict[int, Mapping[str, F32]] = {}

    def check(self, block: Block) -> None:
        """Raise ForeignBlockError if a model update builds on layers that the replica has not received."""
        previous = self._received.get(block.shard)
        if previous is None or block.base or block.lacks_layers:
            return
        # After a missed version, only a block with all of the shard's layers is usable.
        is_partial = not previous.weights.keys() <= block.dense.keys()
        if previous.is_behind and is_partial:
            raise ForeignBlockError(
                f"shard {block.shard}: version {block.epoch} builds on layers that this replica lacks"
            )

    def receive(self, block: Block, shards: ShardSet) -> ShardSet:
        """Record a model update that was just applied to `shards`, and return them with the layers to serve."""
        shard = shards.shards[block.shard]
        previous = self._received.get(block.shard)
        assert shard is not None  # noqa: S101  # the update has loaded it
        has_new_leader = previous is not None and previous.version.generation != block.generation

        if previous and block.lacks_layers:
            previous.is_behind = True
            # A block that lacks its layers has `dense` entries only if it was merged from several updates. The version
            # of those entries is unknown, so they are not used.
            if block.dense:
                self.requests += 1
        else:
            new = _ShardLayers(
                weights=shard.dense,
                first_us=block.sealed_us,
                last_us=block.sealed_us,
                version=shard.version,
                positions=block.positions,
                is_restored=has_new_leader,
            )
            if previous and not block.base:
                # `shard.dense` is the served layers plus this update, so it lacks any that were held back.
                if block.dense:  # the update has only the layers that changed
                    new.weights = {
                        **previous.weights,
                        **{key: shard.dense[key] for key in block.dense},
                    }
                else:  # the previous layers belong to this version too
                    new.weights = previous.weights
                    new.first_us = previous.first_us
                    new.is_restored = previous.is_restored
            self._received[block.shard] = new

        if len(self._received) == len(shards):
            if self._have_one_version():
                return self.serve_received(shards)
            # These layers came outside a regular sync, so the other shards will not send matching ones.
            if block.base or (has_new_leader and block.dense):
                self.requests += 1

        # A replica that has no other layers serves these once it has waited too long to become ready.
        if self.sealed_us is None:
            self._served = {number: layers.weights for number, layers in self._received.items()}
        return self._with_served(shards)

    def reset(self, shards: ShardSet) -> None:
        """Serve the layers of a newly loaded set of shards."""
        self._received = {
            number: _ShardLayers(
                weights=shard.dense,
                first_us=shard.version.sealed_us,
                last_us=shard.version.sealed_us,
                version=shard.version,
                positions=None,
            )
            for number, shard in enumerate(shards.loaded_shards())
        }
        if not self._have_one_version():
            self.requests += 1
        self.serve_received(shards)

    def serve_received(self, shards: ShardSet) -> ShardSet:
        """Return the shards with the newest layers of each."""
        self._served = {number: layers.weights for number, layers in self._received.items()}
        self.sealed_us = min(layers.version.sealed_us for layers in self._received.values())
        return self._with_served(shards)

    def _have_one_version(self) -> bool:
        """Return whether all shards' layers belong to one version, by their times or else by their stream offsets."""
        received = list(self._received.values())
        latest_start_us = max(layers.first_us for layers in received)
        earliest_end_us = min(layers.last_us for layers in received)
        # Restored layers can be older than their times, so the times cannot match them with other layers.
        restored_flags = {layers.is_restored for layers in received if layers.weights}
        is_partly_restored = restored_flags == {False, True}
        if latest_start_us <= earliest_end_us and not is_partly_restored:
            return True

        positions = received[0].positions
        return positions is not None and all(layers.positions == positions for layers in received)

    def _with_served(self, shards: ShardSet) -> ShardSet:
        """Return the shards with the layers in service, or the same object if they already have them."""
        for shard in shards.loaded_shards():
            served = self._served[shard.version.shard]
            if shard.dense is not served:
                shards = shards.with_shard(replace(shard, dense=served))
        return shards
