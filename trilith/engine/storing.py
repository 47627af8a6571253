"""Move an engine's model to and from a checkpoint store.

A save is a checkpoint that save_engine_to_store() wrote, as opposed to one of a running job. `engine.stored` has the
record count of the checkpoint that the engine last loaded from each store or saved to it. Deletions.as_of(epoch)
marks the deleted IDs whose rows that checkpoint may still hold as pending.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from trilith.base.units import RoutineMessage
from trilith.engine.checkpoint_store import CheckpointStore
from trilith.engine.engine import Engine
from trilith.engine.warm_start import StoreStart, plan_warm_start, write_warm_start
from trilith.model.recent_examples import read_intact_examples
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats.block_file import write_block
from trilith.ps.store.lifecycle.retention import prune
from trilith.ps.store.lifecycle.snapshots import create_snapshot
from trilith.ps.store.manifest import Manifest, ShardChain
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.retired import load_retired_offsets
from trilith.ps.store.removals.stored import read_removals
from trilith.ps.store.resume import Restorer
from trilith.ps.store.settings import CompactSection, InitFromSection, KeepSection, StoreSection
from trilith.ps.store.writer import WrittenEpoch
from trilith.ps.withdrawals import WithdrawalChange
from trilith.worker.accounting.state import WorkerState, read_worker_state
from trilith.worker.stream.trained_files import TrainedFiles

if TYPE_CHECKING:
    from trilith.base.clock import Clock
    from trilith.job.model_spec import ModelSpec
    from trilith.job.opening.checkpoint import Checkpoint
    from trilith.ps.store.location import Location
    from trilith.ps.store.records.definition import Definition

Notify = Callable[[str], None]


def restore_engine(checkpoint: Checkpoint, clock: Clock) -> Engine:
    """Return an engine with a checkpoint's model. Raises IncompatibleModelError or StoreError."""
    location = checkpoint.location
    manifest = checkpoint.manifest
    as_stored = checkpoint.shard_specs()
    # Shards that were saved at different offsets cannot be resharded, so they keep their stored layout.
    spec = checkpoint.spec if manifest.aligned else replace(checkpoint.spec, shards=as_stored)
    shards = _build_restorer(location, checkpoint.notify).restore(manifest, spec.shards)
    # The offsets of deleted input files are in a separate record of the store. Move them into the shards, because
    # the model may be saved to another store.
    for shard in shards:
        positions = load_retired_offsets(location, shard.positions())
        shard.finish_restore(replace(shard.current_header(), positions=positions))

    removals = read_removals(location)
    engine = Engine.from_restored_shards(spec, clock, shards, read_worker_state(manifest))
    engine.adopt_deletions(removals.deletions.as_of(manifest.at.epoch))
    engine.adopt_recent_examples(read_intact_examples(location))
    engine.stored[os.path.realpath(location.url)] = _record_count(manifest)
    engine.withdrawals.current = engine.stored_withdrawals = removals.withdrawals
    engine.skips = removals.skips.with_undated(manifest.skips)
    return engine


def warm_start_engine(
    spec: ModelSpec, init_from: InitFromSection, clock: Clock, notify: Notify
) -> Engine:
    """Return an engine with a new model that starts from the compatible weights of another one."""
    spec, start = plan_warm_start(spec, init_from, ())
    # Skip the first line, which only names the source.
    for line in start.reported[1:]:
        notify(line)

    with TemporaryDirectory(prefix="trilith-") as folder:
        location = open_location(folder)
        memory_bytes = CompactSection().memory_bytes
        manifest = write_warm_start(start, location, Cursor(1, 1), _warnings(notify), memory_bytes)
        shards = _build_restorer(location, notify).restore(manifest, spec.shards)

    engine = Engine.from_restored_shards(spec.with_pinned_encoders(), clock, shards, None)
    if isinstance(start, StoreStart):
        if start.worker:  # the model resumes the other one's stream
            engine.ledger.files = TrainedFiles(WorkerState.decode(start.worker).files)
        engine.adopt_deletions(start.notice.removals.deletions.as_of(start.manifest.at.epoch))
        engine.inherit_removals(start.notice)
    else:
        for name in init_from.embeddings or ():
            chunks = start.read(name, only_ids=True)
            engine.ids.add_values(name, [chunk.original_ids for chunk in chunks])
        engine.match_import = lambda plan: start.report_matches(plan, _warnings(notify))
    return engine


@contextmanager
def save_engine_to_store(
    engine: Engine, url: str, definition: Definition, notify: Notify, *, overwrite: bool
) -> Iterator[str | None]:
    """Write the model as a store's newest checkpoint, and delete earlier saves after the `with` block.

    Yields the name of a new snapshot if the store had training that the model lacks, and otherwise None.
    overwrite: Create no snapshot, and delete a job's checkpoints too.
    Raises StoreInUseError if a job is running on the store, or another StoreError.
    """
    spec = engine.spec
    clock = engine.clock
    snapshot = None
    section = StoreSection(url, keep=KeepSection.only())
    store = CheckpointStore(spec.name, section, clock=clock, notify=notify, successor=False)
    try:
        location = open_location(url)
        catalog = CheckpointCatalog(location)
        at = Cursor(catalog.newest_cursor().epoch + 1, store.generation)
        inventory = catalog.take_inventory()
        # The record count of each earlier save, by its cursor.
        saves = {
            manifest.at: _record_count(manifest)
            for manifest in inventory.manifests.values()
            if manifest.is_self_contained
        }
        newest = inventory.newest_manifest
        if not overwrite and newest and _is_checkpoint_ahead(newest, engine, url, saves.values()):
            snapshot = f"replaced-{newest.at.epoch}"
            create_snapshot(catalog, snapshot, newest.at, now_us=clock.now_us())

        # A save builds on no earlier checkpoint, so each shard's chain starts without a base snapshot or blocks.
        empty_chains = [ShardChain(shard_spec.shard, None, ()) for shard_spec in spec.shards]
        store.start_writer(spec.shards, empty_chains, manifest=None)
        deletions = store.read_deletions().with_ids(engine.deletions.ids)
        if deletions.ids:
            deletions = store.save_deletions(deletions.as_of(0))  # this model may have their rows
        engine.add_deletions(deletions.ids)
        engine.purge_deleted_ids()

        headers = {}
        n_bytes = 0
        rows = dict.fromkeys((table.name for table in spec.shards[0].tables), 0)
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
        _save_withdrawals(engine, store)
        store.save_recent_examples(engine.recent_examples())
        _save_skip_history(engine, store)
        written = store.commit(
            WrittenEpoch(headers, n_bytes, at.epoch, worker, engine.skips.ranges, rows)
        )
        if deletions.ids:
            store.save_deletions(deletions.with_ids(deletions.ids, purged_at=at.epoch))
        store.save_definition(definition)
        engine.stored[os.path.realpath(url)] = _record_count(written)

        yield snapshot

        # Keep the new save, and without `overwrite` also the checkpoints that a job wrote.
        kept = () if overwrite else inventory.manifests.keys() - saves.keys()
        with store.maintenance_paused():
            prune(catalog, KeepSection.only(checkpoints=1), now_us=clock.now_us(), pinned=kept)
    finally:
        store.close()


def _save_withdrawals(engine: Engine, store: CheckpointStore) -> None:
    """Add the engine's withdrawals to those of the store, and end only those that the engine has restored."""
    current = engine.withdrawals.current
    stored = store.read_withdrawals()
    earlier = engine.stored_withdrawals

    # look_up() gives a negative time for a key that it lacks.
    _, earlier_times_us = earlier.look_up(current.keys)
    _, current_times_us = current.look_up(earlier.keys)
    is_changed = earlier_times_us != current.times_us  # for each of current.keys
    is_gone = current_times_us < 0  # for each of earlier.keys

    # For each key, the change with the latest time wins. The first change ends the withdrawals that have left the
    # engine's list, and the second merges that list by time. The third has no time, so it follows all others: the
    # engine's changes since its last load or save win even against later times in the store.
    changes = [
        WithdrawalChange(
            earlier.keys[is_gone], is_withdrawn=False, times_us=earlier.times_us[is_gone]
        ),
        WithdrawalChange(current.keys, current.is_withdrawn, current.times_us),
        WithdrawalChange(
            current.keys[is_changed], current.is_withdrawn[is_changed], only_reverses=True
        ),
    ]
    merged = stored.apply(changes)
    if merged is not stored:
        store.save_withdrawals(merged)
    engine.stored_withdrawals = current


def _save_skip_history(engine: Engine, store: CheckpointStore) -> None:
    stored = store.read_skip_history()
    merged = stored.merged(engine.skips)
    if merged is not stored:
        store.save_skip_history(replace(merged, offsets_per_record=engine.skips.offsets_per_record))


def _record_count(manifest: Manifest) -> int:
    return sum(manifest.positions.values())


def _is_checkpoint_ahead(
    newest: Manifest, engine: Engine, url: str, saves: Collection[int]
) -> bool:
    """Return whether a checkpoint has training that the engine lacks, unless it is a save of an unrelated model.

    saves: The record counts of the store's saves. A checkpoint with one of these counts is taken to be a save.
    """
    last_seen_records = engine.stored.get(os.path.realpath(url))
    if last_seen_records is not None:
        return last_seen_records != _record_count(newest)

    # The engine has never used this store, so compare offsets. Two models are related if they share a partition.
    trained = engine.tables.checkpoint_positions(engine.shards[0])
    stored = load_retired_offsets(open_location(url), newest.positions)
    has_more = any(offset > trained.get(name, 0) for name, offset in stored.items())
    is_related = any(trained.get(name) for name in stored)
    is_unrelated_save = not is_related and _record_count(newest) in saves
    return has_more and not is_unrelated_save


def _warnings(notify: Notify) -> Notify:
    """Return a callback that passes on all messages except routine ones."""
    return lambda message: None if isinstance(message, RoutineMessage) else notify(message)


def _build_restorer(location: Location, notify: Notify) -> Restorer:
    memory_bytes = CompactSection().memory_bytes
    return Restorer(location, CheckpointCatalog(location), _warnings(notify), memory_bytes)
