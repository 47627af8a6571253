"""Decide whether a model's layers sync at their own pace, and how often (docs/design/replicas.md#layers)."""

from __future__ import annotations

from dataclasses import replace
from enum import Flag, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.shard.spec import ShardSpec

# Smaller layers, which include those of the default models, are part of every model version.
_LEAST_PACED_BYTES = 4 << 20
# This rate is 3% of a gigabit link, and receiving it takes about 1% of a core.
_BYTES_PER_S = 4e6


class Layers(Flag):
    """The readers that get the dense variables with a model version.

    SAVED: Checkpoints and standbys get the changed variables with their optimizer state.
    SERVED: Replicas get the weights of all variables, if the shard has trained since they last did.
    """

    OMITTED = 0
    SAVED = auto()
    SERVED = auto()


def layer_bytes(specs: Sequence[ShardSpec]) -> int:
    """Return the size of a model's dense weights."""
    # A sliced variable appears in every shard with its full size, so each name counts once.
    floats_by_name = {dense.name: dense.size for spec in specs for dense in spec.dense}
    return 4 * sum(floats_by_name.values())


def has_large_layers(specs: Sequence[ShardSpec]) -> bool:
    """Return whether a model has more than about a million dense weights."""
    return layer_bytes(specs) >= _LEAST_PACED_BYTES


def keepable_layers(specs: Sequence[ShardSpec]) -> list[DenseSpec]:
    """Return the whole layers that a job's only worker may keep, or none if they are small."""
    layers = {dense.name: dense for spec in specs for dense in spec.dense if dense.is_layer}
    if 4 * sum(layer.size for layer in layers.values()) < _LEAST_PACED_BYTES:
        return []
    return [replace(layer, held=None) for layer in layers.values()]


def layer_interval_s(specs: Sequence[ShardSpec], setting_s: float | None) -> float | None:
    """Return the time between two syncs of the layers, or None if every model version has them.

    setting_s: The job's own interval, if it sets one. Otherwise large layers sync at the rate _BYTES_PER_S.
    """
    if setting_s is None and has_large_layers(specs):
        return layer_bytes(specs) / _BYTES_PER_S
    return setting_s
