"""Hold back each shard's layers until all shards have sent the same version (docs/design/replicas.md#layers).

*Layers* are the dense weights, which are spread over the shards. Large layers are sent less often than rows, so a
block is in one of three states:

- It `lacks_layers`: the shard's layers have changed, but the block omits them. If such a block has `dense` entries,
  as a base snapshot or a merged update can, their version is unknown and they are never served.
- It has `dense` entries, which are the changed layers, or all layers in a base snapshot.
- It has neither, so the previous layers are still current.

Each shard's newest layers are therefore valid for an interval of seal times. The layers of all shards belong to one
version if their stream offsets are equal, or if their intervals overlap. The intervals do not count for layers that may
come from a restored shard.

A replica serves only layers of one version. Until it has newer ones, the previous layers stay in service, even across a
change of the shard count, and a new replica has none. Heartbeats pass `requests` to the coordinator, to get an early
sync of the layers.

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
    from trilith.serving.replica.shard_set import ReplicaShard, ShardSet, SnapshotOrigin


@dataclass(slots=True)
class _ShardLayers:
    """The newest dense weights from one shard. They belong to all versions sealed from first_us to last_us.

    version, positions: The last of those versions and its stream offsets.
    is_unknown: Whether the weights belong to no known version, so that they match no others.
    is_behind: Whether a later version has arrived without its layers.
    may_be_older: Whether the weights can be much older than their version, because a restored shard may still be
        catching up. This holds for a new leader's first layers, and for those of any base snapshot.
    """

    weights: Mapping[str, F32]
    first_us: int
    last_us: int
    version: ShardVersion
    positions: Positions
    is_unknown: bool
    is_behind: bool
    may_be_older: bool

    @classmethod
    def from_shard(
        cls, shard: ReplicaShard, header: Block | SnapshotOrigin, *, may_be_older: bool
    ) -> _ShardLayers:
        """Return the layers of a shard to which the block or snapshot with this header was just applied."""
        return cls(
            weights=shard.dense,
            first_us=header.sealed_us,
            last_us=header.sealed_us,
            version=shard.version,
            positions=header.positions,
            is_unknown=header.lacks_layers,
            is_behind=header.lacks_layers,
            may_be_older=may_be_older,
        )


class LayerVersions:
    """The layers that a replica has received and those that it serves. Not thread-safe.

    sealed_us: The time of the served layers' version, or None until all shards have sent one version.
    epochs: The model version of each shard's served layers, by shard number.
    requests: Increases whenever the replica needs another sync to get layers of one version.
    """

    def __init__(self) -> None:
        self.sealed_us: int | None = None
        self.epochs: Mapping[int, int] = {}
        self.requests = 0
        # By shard number: the newest layers, and the layers in service. See also reset().
        self._received: dict[int, _ShardLayers] = {}
        self._served: dict[int, Mapping[str, F32]] = {}

    @property
    def is_holding_back(self) -> bool:
        """Whether any shard's newest layers are not in service."""
        return any(
            layers.weights is not self._served.get(number)
            for number, layers in self._received.items()
        )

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
            has_unusable_layers = block.base or bool(block.dense)
            # A shard sends no layers in a sync unless it has trained. Now it has, so another sync replaces these.
            can_now_replace = previous.may_be_older and not previous.is_behind
            if has_unusable_layers or (can_now_replace and self.is_holding_back):
                self.requests += 1
            previous.is_behind = True
        else:
            new = _ShardLayers.from_shard(shard, block, may_be_older=block.base or has_new_leader)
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
                    # A new leader may have lost the updates that changed them.
                    new.may_be_older = previous.may_be_older or has_new_leader
            self._received[block.shard] = new

        if len(self._received) == len(shards):
            if self._have_one_version():
                return self.serve_received(shards)
            # These layers came outside a regular sync, so the other shards will not send matching ones.
            if block.base or (has_new_leader and block.dense):
                self.requests += 1
        return self._with_served(shards)

    def reset(self, shards: ShardSet) -> ShardSet:
        """Record a whole set of shards from load_shard(), and return them with the layers to serve."""
        self._received = {}
        for number, shard in enumerate(shards.loaded_shards()):
            assert shard.origin is not None  # noqa: S101  # no update has been applied yet
            self._received[number] = _ShardLayers.from_shard(shard, shard.origin, may_be_older=True)
        if self._have_one_version():
            return self.serve_received(shards)

        self.requests += 1
        # The shard count may have changed, so shard 0 carries all previous layers. Readers join slices by their keys.
        previous = {key: array for part in self._served.values() for key, array in part.items()}
        self._served = {0: previous}
        return self._with_served(shards)

    def serve_received(self, shards: ShardSet) -> ShardSet:
        """Return the shards with the newest layers of each."""
        self._served = {number: layers.weights for number, layers in self._received.items()}
        self.epochs = {number: layers.version.epoch for number, layers in self._received.items()}
        self.sealed_us = min(layers.version.sealed_us for layers in self._received.values())
        return self._with_served(shards)

    def _have_one_version(self) -> bool:
        """Return whether all shards' layers belong to one version, by their stream offsets or else by their times."""
        received = list(self._received.values())
        if any(layers.is_unknown for layers in received):
            return False

        if all(layers.positions == received[0].positions for layers in received):
            return True

        # Layers that may be older than their times match only if they were cut together, as in a checkpoint.
        owners = [layers for layers in received if layers.weights]
        if any(layers.may_be_older for layers in owners):
            first_times_us = {layers.first_us for layers in owners}
            return len(first_times_us) == 1 and all(layers.may_be_older for layers in owners)

        latest_start_us = max(layers.first_us for layers in received)
        earliest_end_us = min(layers.last_us for layers in received)
        return latest_start_us <= earliest_end_us

    def _with_served(self, shards: ShardSet) -> ShardSet:
        """Return the shards with the layers in service, or the same object if they already have them."""
        for shard in shards.loaded_shards():
            served = self._served.setdefault(shard.version.shard, {})
            if shard.dense is not served:
                shards = shards.with_shard(replace(shard, dense=served))
        return shards
