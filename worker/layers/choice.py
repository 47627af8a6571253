"""Decide whether a worker keeps its model's layers, and on which device."""

from __future__ import annotations

import logging
from functools import cache, partial
from typing import TYPE_CHECKING

from trilith.base.formatting import format_bytes
from trilith.model.pipeline import find_module_core
from trilith.ps.dense.store import DenseStore
from trilith.ps.shard.handle import WeightsShard
from trilith.ps.shard.layer_sync import keepable_layers
from trilith.worker.layers.keeper import ON_SHARDS
from trilith.worker.layers.worker_keeper import WorkerKeeper

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.model.model import Model
    from trilith.ps.dense.layer_store import LayerStore
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.shard.handle import ShardHandle
    from trilith.ps.shard.spec import ShardSpec
    from trilith.worker.layers.keeper import LayerKeeper

logger = logging.getLogger(__name__)

# A shard's part of a publication is one message. A message holds 1 GiB, and the shards' parts are not quite equal.
_MOST_BYTES_PER_SHARD = 768 << 20


def choose_layer_keeper(model: Model, specs: Sequence[ShardSpec]) -> LayerKeeper:
    """Return the keeper for a worker that trains `model`, whose shards `specs` describes."""
    layers = keepable_layers(specs)
    if not layers:
        return ON_SHARDS
    by_name = {layer.name: layer for layer in layers}
    return WorkerKeeper(by_name, partial(_choose_store, model, layers))


def _choose_store(
    model: Model, layers: Sequence[DenseSpec], shards: Sequence[ShardHandle]
) -> Callable[[], LayerStore] | None:
    """Return the function that creates a store for the layers, or None if they should stay on the shards."""
    are_shards_local = all(isinstance(shard, WeightsShard) for shard in shards)
    size_bytes = 4 * sum(layer.word_count for layer in layers)
    if not are_shards_local and size_bytes > _MOST_BYTES_PER_SHARD * len(shards):
        _warn_of_size(size_bytes)
        return None

    core = find_module_core(model)
    make_device_store = None if core is None else core.device_store_factory(layers)
    if make_device_store is not None:
        return make_device_store

    # On the CPU, a worker already computes in the memory of the shards in its own process.
    return None if are_shards_local else partial(DenseStore, layers, seed=0)


@cache
def _warn_of_size(size_bytes: int) -> None:
    logger.warning(
        "the layers and their optimizer state (%s) are too large for the worker to publish, so every batch "
        "sends them through the shards; set cluster.shards to at least %d",
        format_bytes(size_bytes),
        -(-size_bytes // _MOST_BYTES_PER_SHARD),
    )
