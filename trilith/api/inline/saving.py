"""An engine's state as a value that can be pickled. Pickled models name this module."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from trilith.base.errors import SpecError
from trilith.engine.checkpoint_store import without_deleted_groups
from trilith.engine.engine import Engine
from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.shard.shard import Shard
from trilith.ps.store.description import describe_model
from trilith.ps.store.module_change import module_change
from trilith.worker.accounting.state import WorkerState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.store.description import ModelDescription


@dataclass(frozen=True, slots=True)
class EngineCopy:
    """A model's whole state: each shard as an encoded block, the worker's encoded state, and the original IDs."""

    description: ModelDescription
    shards: Sequence[bytes]
    worker: bytes
    ids: Mapping[str, Any] = field(default_factory=dict)


def copy_state(engine: Engine) -> EngineCopy:
    engine.ids.flush()
    engine.purge_deleted_ids()
    shards = [encode_block(engine.export(shard, 0)) for shard in engine.shards]
    worker = without_deleted_groups(engine.ledger.state().encode(), engine.deletions.ids)
    return EngineCopy(describe_model(engine.spec.shards), shards, worker, dict(engine.ids.values))


def engine_from_copy(spec: ModelSpec, copy: EngineCopy, clock: Clock) -> Engine:
    """Return an engine with a copy's state. `spec` must come from the definition of the same model."""
    spec = spec.with_stored_model(TrainedModel(copy.description, is_loaded=True))
    spec = replace(spec, shards=spec.shard_specs(len(copy.shards)))
    change = module_change(copy.description, describe_model(spec.shards))
    if change.moves or change.replaced or change.is_rejected:
        raise SpecError(
            "the PyTorch module's layers or inputs have changed since the model was pickled; restore its "
            "code, and use save() and load() to carry the weights over"
        )
    shards = [Shard(shard) for shard in spec.shards]
    for shard, data in zip(shards, copy.shards, strict=True):
        block = replace(decode_block(data), model=shard.spec.model)
        for name, rows in block.tables.items():
            shard.load(name, rows, fresh=True)
        shard.finish_restore(block)
    engine = Engine.from_restored_shards(spec, clock, shards, WorkerState.decode(copy.worker))
    engine.ids.values.update(copy.ids)
    return engine
