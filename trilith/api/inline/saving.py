"""An engine's state as a value that can be pickled. Pickled models name this module."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from trilith.base.errors import SpecError
from trilith.engine.engine import Engine
from trilith.job.changes.edits import find_edits
from trilith.job.model_spec import ModelSpec, TrainedModel
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.dense.slices import join_deltas, split_deltas
from trilith.ps.shard.shard import Shard
from trilith.ps.store.changes.dense_fit import DenseFit, PartNames
from trilith.ps.store.description import describe_model
from trilith.worker.accounting.state import WorkerState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.block.block import Block
    from trilith.ps.store.changes.module_change import ModuleChange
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
    shards = [encode_block(engine.export(shard, now_us=0)) for shard in engine.shards]
    worker = engine.ledger.state().encode()
    return EngineCopy(describe_model(engine.spec.shards), shards, worker, dict(engine.ids.values))


def engine_from_copy(spec: ModelSpec, copy: EngineCopy, clock: Clock) -> Engine:
    """Return an engine with a copy's state. `spec` must come from the definition of the same model."""
    spec = spec.with_stored_model(TrainedModel(copy.description, is_loaded=True))
    spec = replace(spec, shards=spec.shard_specs(len(copy.shards)))
    edits = find_edits(copy.description, describe_model(spec.shards), ())
    # A pickle has no examples on which an edit of its code could be measured.
    if edits.code and (edits.hides_branches or edits.revalued_features):
        raise SpecError(
            f"the code of {', '.join(sorted(edits.code))} has changed since the model was pickled; restore it, "
            "and use save() and a job with --accept-change to carry the weights over"
        )

    change = edits.module
    # A changed PyTorch module is accepted only if no stored variable is moved, dropped or unusable, and if it computes
    # the same logits as the stored one. `difference` is the reason why it does not.
    needs_conversion = change.moves or change.replaced or change.unfit
    if change.is_changed and (needs_conversion or change.difference):
        raise SpecError(
            "the PyTorch module's layers, inputs or operations have changed since the model was pickled; restore its "
            "code, and use save() and load() to carry the weights over"
        )

    blocks = [decode_block(data) for data in copy.shards]
    # The module is unchanged here, so the moves only fill in buffers that an earlier release did not store.
    if change.moves:
        blocks = _with_all_buffers(blocks, spec, copy.description, change)

    shards = [Shard(shard_spec) for shard_spec in spec.shards]
    for shard, stored in zip(shards, blocks, strict=True):
        block = replace(stored, model=shard.spec.model)
        for name, rows in block.tables.items():
            shard.load(name, rows, fresh=True)
        shard.finish_restore(block)
    engine = Engine.from_restored_shards(spec, clock, shards, WorkerState.decode(copy.worker))
    engine.ids.restore(copy.ids)
    return engine


def _with_all_buffers(
    blocks: list[Block], spec: ModelSpec, stored: ModelDescription, change: ModuleChange
) -> list[Block]:
    """Fill in the constant buffers of a module, which earlier releases did not store.

    The dense variables of all blocks are joined, converted, and split among the shards again.
    """
    same_names = PartNames(stored=None, job=None, reset=())
    fit = DenseFit(stored, spec.shards, same_names, change)
    whole = join_deltas({key: value for block in blocks for key, value in block.dense.items()})

    variables = describe_model(spec.shards).dense
    sliced = {name for name, variable in variables.items() if variable.sliced}
    dense = split_deltas(fit.convert(whole), sliced, len(blocks))

    completed = []
    for block, shard in zip(blocks, spec.shards, strict=True):
        keys = [variable.key for variable in shard.dense if variable.key in dense]
        completed.append(replace(block, dense={key: dense[key] for key in keys}))
    return completed
