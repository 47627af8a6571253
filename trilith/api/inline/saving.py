"""Move an inline engine's model to and from a checkpoint store, or a value that can be pickled."""

from __future__ import annotations

import os
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from trilith.api.inline.engine import InlineEngine
from trilith.base.units import Routine
from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
from trilith.cluster.coordinator.recovery import with_pinned_encoders
from trilith.cluster.coordinator.stream_state import state_in
from trilith.cluster.coordinator.warm_start import plan_warm_start, write_start
from trilith.job.opening.checkpoint_model import check_trained, specs_for
from trilith.job.plan import TrainedModel
from trilith.ps.block.block import Cursor
from trilith.ps.block.codec import decode_block, encode_block
from trilith.ps.shard.shard import Shard
from trilith.ps.store.block_file import write_block
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.description import describe
from trilith.ps.store.manifest import ShardChain
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import Restorer
from trilith.ps.store.retention import prune
from trilith.ps.store.retired import with_retired
from trilith.ps.store.settings import CompactSection, KeepSection, StoreSection
from trilith.ps.store.snapshots import create_snapshot
from trilith.ps.store.writer import WrittenEpoch
from trilith.ps.stream import oldest, stage_of
from trilith.worker.state import WorkerState

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.ps.store.definition import Definition
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest

    Notify = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class EngineCopy:
    """A model's whole state: each shard as an encoded block, the worker's encoded state, and the original IDs."""

    description: ModelDescription
    shards: Sequence[bytes]
    worker: bytes
    ids: Mapping[str, Any] = field(default_factory=dict)


def copy_of(engine: InlineEngine) -> EngineCopy:
    engine.ids.settle()
    shards = [encode_block(engine.export(shard, 0)) for shard in engine.shards]
    worker = engine.ledger.state().encode()
    return EngineCopy(describe(engine.plan.shards), shards, worker, dict(engine.ids.values))


def from_copy(plan: Plan, copy: EngineCopy, clock: Clock) -> InlineEngine:
    """Return an engine with a copy's state. `plan` must come from the definition of the same model."""
    plan = plan.fitted(TrainedModel(copy.description, is_loaded=True))
    plan = replace(plan, shards=plan.shard_specs(len(copy.shards)))
    shards = [Shard(spec) for spec in plan.shards]
    for shard, data in zip(shards, copy.shards, strict=True):
        block = replace(decode_block(data), model=shard.spec.model)
        for name, rows in block.tables.items():
            shard.load(name, rows, fresh=True)
        shard.adopt(block)
    engine = _taken_over(plan, shards, WorkerState.decode(copy.worker), clock)
    engine.ids.values.update(copy.ids)
    return engine


def new_engine(plan: Plan, clock: Clock, notify: Notify) -> InlineEngine:
    """Return an engine with a new model, which starts from the weights of `init_from` if that is set."""
    if plan.init_from is None:
        return InlineEngine(with_pinned_encoders(plan), clock)
    with TemporaryDirectory(prefix="trilith-") as folder:
        start = plan_warm_start(replace(plan, store=StoreSection(folder)), plan.init_from, ())
        for line in start.reported[1:]:
            notify(line)
        location = open_location(folder)
        manifest = write_start(start, location, Cursor(1, 1), lambda _: None)
        shards = _restorer(location, notify).restore(manifest, start.plan.shards)
    return _taken_over(with_pinned_encoders(start.plan), shards, None, clock)


def from_store(
    plan: Plan, location: Location, manifest: Manifest, clock: Clock, notify: Notify
) -> InlineEngine:
    """Return an engine with a checkpoint's model. Raises IncompatibleModelError or StoreError."""
    check_trained(location, manifest)
    plan = plan.fitted(TrainedModel(manifest.description, is_loaded=True))
    as_stored = specs_for(plan, location, manifest)
    plan = plan if manifest.aligned else replace(plan, shards=as_stored)
    shards = _restorer(location, notify).restore(manifest, plan.shards)
    for shard in shards:  # the model may be saved to another store
        positions = with_retired(location, shard.positions())
        shard.adopt(replace(shard.current_header(), positions=positions))
    engine = _taken_over(plan, shards, state_in(manifest), clock)
    engine.stored[os.path.realpath(location.url)] = _records(manifest)
    return engine


@contextmanager
def to_store(
    engine: InlineEngine, url: str, definition: Definition, notify: Notify, *, overwrite: bool
) -> Iterator[str | None]:
    """Write the model as a store's newest checkpoint, and delete earlier saves after the `with` block.

    Yields the name of a new snapshot if the store had training that the model lacks, and otherwise None.
    overwrite: Create no snapshot, and delete a job's checkpoints too.
    Raises StoreInUseError if a job is running on the store, or another StoreError.
    """
    plan, clock, snapshot = engine.plan, engine.clock, None
    section = StoreSection(url, keep=KeepSection(checkpoints=None))
    store = CheckpointStore(plan.name, section, clock=clock, notify=notify, successor=False)
    try:
        location = open_location(url)
        catalog = CheckpointCatalog(location)
        at, found = Cursor(catalog.newest_cursor().epoch + 1, store.generation), catalog.survey()
        saves = {one.at: _records(one) for one in found.manifests.values() if _is_save(one)}
        if not overwrite and found.newest and _is_ahead(found.newest, engine, url, saves.values()):
            snapshot = f"replaced-{found.newest.at.epoch}"
            create_snapshot(catalog, snapshot, found.newest.at, now_us=clock.now_us())
        store.begin(plan.shards, [ShardChain(one.shard, None, ()) for one in plan.shards], None)
        headers, n_bytes = {}, 0
        rows = dict.fromkeys((table.name for table in plan.shards[0].tables), 0)
        for shard in engine.shards:
            # Write the whole shard as one block of changes to an empty shard.
            block = replace(
                engine.export(shard, clock.now_us()),
                base=False,
                epoch=at.epoch,
                generation=at.generation,
                after=Cursor(0, 0),
            )
            n_bytes += write_block(location, block)
            headers[block.shard] = replace(block, tables={})
            rows = {name: count + len(block.tables[name].fids) for name, count in rows.items()}
        worker = engine.ledger.state().encode()
        written = store.commit(WrittenEpoch(headers, n_bytes, at.epoch, worker, rows=rows))
        store.keep_definition(definition)
        engine.stored[os.path.realpath(url)] = _records(written)
        yield snapshot
        kept = () if overwrite else found.manifests.keys() - saves.keys()
        with store.maintenance_held():
            prune(catalog, KeepSection(checkpoints=1), now_us=clock.now_us(), pinned=kept)
    finally:
        store.close()


def _records(manifest: Manifest) -> int:
    return sum(manifest.positions.values())


def _is_save(manifest: Manifest) -> bool:
    """Return whether to_store() wrote this checkpoint. A job's checkpoint has more blocks or a base snapshot."""
    return all(one.base is None and len(one.blocks) == 1 for one in manifest.shards)


def _is_ahead(newest: Manifest, engine: InlineEngine, url: str, saves: Collection[int]) -> bool:
    """Return whether a checkpoint has training that the engine lacks, unless it is a save of an unrelated model."""
    if (known := engine.stored.get(os.path.realpath(url))) is not None:
        return known != _records(newest)
    own = engine.tables.positions_of(engine.shards[0])
    stored = with_retired(open_location(url), newest.positions)
    has_more = any(offset > own.get(name, 0) for name, offset in stored.items())
    is_related = any(own.get(name) for name in stored)
    return has_more and (is_related or _records(newest) not in saves)


def _restorer(location: Location, notify: Notify) -> Restorer:
    def unless_routine(message: str) -> None:
        if not isinstance(message, Routine):
            notify(message)

    memory_bytes = CompactSection().memory_bytes
    return Restorer(location, CheckpointCatalog(location), unless_routine, memory_bytes)


def _taken_over(
    plan: Plan, shards: Sequence[Shard], state: WorkerState | None, clock: Clock
) -> InlineEngine:
    """Return an engine for restored shards, without the workers' fencing tokens and the stages of their job."""
    positions = {
        name if stage_of(name) is None else name.replace("@", "-", 1): offset
        for name, offset in oldest(shard.positions() for shard in shards).items()
    }
    for shard in shards:
        shard.adopt(replace(shard.current_header(), positions=positions, owners={}))
    return InlineEngine(plan, clock, shards, state)
