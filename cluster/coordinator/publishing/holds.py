"""Pause training, pause or hold publishing, and keep that state in the store (docs/design/replicas.md#guard).

An operator *pauses* publishing, and the guard *holds* it. While either applies, replicas serve a fixed checkpoint of
each model. Such a checkpoint is *pinned*: a snapshot in its store protects it from pruning. The store's serving
record lists the pauses, the hold and these checkpoints for the next coordinator.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import NoCheckpointError, PsError, StoreUnavailableError
from trilith.cluster.coordinator.context import Hold
from trilith.ps.store.catalog import CheckpointCatalog, summarize_checkpoints
from trilith.ps.store.inventory import age_sort_key
from trilith.ps.store.lifecycle.snapshots import create_snapshot, delete_snapshot
from trilith.ps.store.names import LAST_GOOD, OF_LIVE_MODEL, VERDICT, serving_snapshot_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import HeldModels

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.cluster.coordinator.checkpointing.checkpoints import Checkpoints
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.publishing.model_choice import ServedModelSet
    from trilith.engine.checkpoint_store import CheckpointStore
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.location import Location
    from trilith.serving.server.served_models import FollowedModel

# How long a caller waits for a change to be saved. Saving then continues in the background.
_WAIT_S = 5.0
# Retries back off, because each one lists the stores, and another job's store may be read-only.
_FIRST_RETRY_S = 1.0
_LAST_RETRY_S = 60.0
# A checkpoint that starts later than this after a pause would hold updates that the pause must keep out.
_PROMPT_S = 1.0


class HoldManager:
    """The only writer of `job.publishing`, and the owner of an operator's pause of training. Thread-safe.

    A change takes effect at once, even if the store fails, and is saved as soon as possible. Until publishing
    resumes, the checkpoint of a model is only ever replaced by one that has trained on less.
    """

    def __init__(
        self, job: CoordinatorContext, models: ServedModelSet, checkpoints: Checkpoints
    ) -> None:
        self._job = job
        self._models = models
        self._checkpoints = checkpoints
        # `_lock` guards changes of the state in memory. `_save_lock` lets one thread at a time write to the stores.
        self._lock = threading.Lock()
        self._save_lock = threading.Lock()
        # Counts the changes of the state, so that a slow save can tell that it is out of date.
        self._changes = 0
        self.is_training_paused = False
        # The stores of other jobs that may have a snapshot of this job.
        self._stores: set[str] = set()
        self._reported: set[str] = set()

    @property
    def _store(self) -> CheckpointStore:
        return self._job.store.require_store("holding publishing")

    def restore(self, *, is_successor: bool) -> None:
        """Restore the saved state, before any worker or replica reports. Raises StoreUnavailableError."""
        job = self._job
        state = job.publishing
        record = self._models.load()
        held = record.held
        if record.is_training_paused:
            self._update_training(is_paused=True)
            first = "" if job.plan.admin else "restart the job with an admin section, and "
            job.notify(
                f"training is still paused; to continue, {first}run ps-admin resume training"
            )
        if job.plan.store is not None:  # a failing store can delay the snapshot
            self._store.maintenance.protect_from_pruning(lambda: [state.checkpoint])
        if held is None:
            return

        cursor = held.checkpoint
        newest = job.store.newest
        if cursor is None and not held.reasons and not is_successor:
            # The job died before it could choose a checkpoint for the pause.
            cursor = newest.at if newest is not None and newest.includes_all_shards else None
        if cursor is not None and not self._is_servable(cursor):
            cursor = None

        # A successor's replicas still have their weights. Those of a new run need a checkpoint to stay paused at.
        state.is_paused = held.is_paused and (is_successor or cursor is not None)
        if held.reasons:
            # The model may have trained on bad data, so the hold also lasts in a run without a guard. Only an operator
            # can end it then, which makes it a pause.
            state.hold = Hold(held.reasons, held.since_us)
            state.is_paused |= job.plan.guard is None
        if not state.is_enabled:
            state.since_us = held.since_us
            state.pinned = cursor
            state.others = held.others

        if held.reasons and job.plan.active_guard is None:
            job.notify(
                "publishing is still held, because the guard of an earlier run found anomalous data; "
                "to publish the model that has trained on it, run ps-admin resume publishing"
            )
        elif state.is_paused:
            job.notify("publishing is still paused; to continue, run ps-admin resume publishing")
        elif held.is_paused:
            job.notify("publishing is no longer paused: this model has no checkpoint of the pause")

    def pause(self) -> None:
        """Stop publishing, and make replicas serve a checkpoint of the present or the guard's checkpoint."""
        job = self._job
        was_publishing = self._update_pause(is_paused=True)
        if was_publishing:
            pin = partial(self._pin_current_model, job.publishing.since_us, job.clock.monotonic_s())
            # Save the pause at once, because its checkpoint may take long. Save again when that is pinned.
            self.save(wait_s=0.0)
            self.save(first=pin)
        else:
            self.save()

    def resume(self) -> None:
        """End the operator's pause. A hold remains, unless no guard runs that could end it. Raises StoreError."""
        job = self._job
        if job.publishing.hold is not None and job.plan.active_guard is None:
            with suppress(NoCheckpointError):
                delete_snapshot(self._store.location, LAST_GOOD)
            self._store.location.delete([VERDICT])
            self.set_hold(None, saves=False)
        self._update_pause(is_paused=False)
        self.save()

    def set_training_paused(self, *, is_paused: bool) -> None:
        """Pause training after the batches in flight, or resume it."""
        self._update_training(is_paused=is_paused)
        self._job.fleet.request_heartbeat()
        self.save()

    def set_hold(self, hold: Hold | None, *, saves: bool = True) -> None:
        """Begin, change or end the guard's hold. Until the coordinator starts, `saves` must be False."""
        state = self._job.publishing
        with self._changing_publishing():
            state.hold = hold
            if hold is not None and hold.checkpoint is not None and not state.is_paused:
                state.pinned = None  # a rollback may have replaced the hold's checkpoint
        if saves:
            self.save()

    def save(self, first: Callable[[], None] = lambda: None, wait_s: float = _WAIT_S) -> None:
        """Call `first` and save the state in the background, and wait up to `wait_s` for the first attempt."""
        job = self._job
        tried = threading.Event()
        if job.plan.store is None:
            return

        def run() -> None:
            first()
            with self._lock:
                self._changes += 1
                change = self._changes

            delay_s = _FIRST_RETRY_S
            while True:
                with self._save_lock:
                    is_saved = self._sync_stores()
                tried.set()
                # After a later change, its own thread retries.
                if is_saved or job.lifecycle.stopped.wait(delay_s) or change != self._changes:
                    return
                delay_s = min(2 * delay_s, _LAST_RETRY_S)

        threading.Thread(target=run, name="holds", daemon=True).start()
        tried.wait(wait_s)

    def _update_training(self, *, is_paused: bool) -> None:
        with self._lock:
            if is_paused and not self.is_training_paused:
                self._job.barrier.request_pause()
            elif self.is_training_paused and not is_paused:
                self._job.barrier.release_pause()
            self.is_training_paused = is_paused

    def _update_pause(self, *, is_paused: bool) -> bool:
        """Begin or end the operator's pause of publishing. Return whether publishing was enabled before."""
        with self._changing_publishing() as was_enabled:
            self._job.publishing.is_paused = is_paused
        return was_enabled

    @contextmanager
    def _changing_publishing(self) -> Iterator[bool]:
        """Hold the lock while the caller changes the pause or the hold, and then adjust the rest of the state.

        Yields whether publishing was enabled before the change.
        """
        state = self._job.publishing
        with self._lock:
            self._changes += 1
            was_enabled = state.is_enabled
            # Keep serving the same checkpoint if the hold that chose it ends during a pause.
            state.pinned = state.checkpoint
            yield was_enabled

            stays_suspended = not was_enabled and not state.is_enabled
            if not stays_suspended:  # no checkpoint of the earlier state applies any longer
                state.since_us = self._job.clock.now_us()
                state.pinned = None
                state.others = {}
                self._reported = set()
        self._job.fleet.request_heartbeat()

    def _pin_current_model(self, since_us: int, began_s: float) -> None:
        """Commit a checkpoint for the pause that began at wall time `since_us` and monotonic time `began_s`, and pin it."""
        job = self._job
        state = self._job.publishing
        with self._checkpoints.block_checkpoints():
            # If the commit fails, an older checkpoint serves. The job reports a failing store anyway.
            with suppress(PsError):
                if job.clock.monotonic_s() - began_s < _PROMPT_S:
                    self._checkpoints.commit()
            newest = job.store.newest
            with self._lock:
                # Pin only if the same pause is still in effect and has no checkpoint yet.
                is_due = state.is_paused and state.since_us == since_us and state.checkpoint is None
                if is_due and newest is not None and newest.includes_all_shards:
                    state.pinned = newest.at
        job.fleet.request_heartbeat()

    def _sync_stores(self) -> bool:
        """Bring the stores up to date, and return whether all steps succeeded.

        1. Pin the job's own checkpoint, and write the record.
        2. Choose and pin a checkpoint of each other model, and write the record again.
        3. Delete the snapshots that the record no longer needs.

        A crash between steps leaves only extra snapshots, which the next coordinator deletes.
        """
        state = self._job.publishing
        change = self._changes
        names = self._models.names
        if self._job.fleet.replicas:  # otherwise, `names` lacks the stored models
            with self._lock:
                state.others = {
                    name: cursor for name, cursor in state.others.items() if name in names
                }
        models = [self._models.followed_model(name) for name in names]
        followed = [model for model in models if model and not model.shares_replica]
        self._stores |= {model.store for model in followed}

        # The job's own checkpoint needs no snapshot from here if only a hold uses it, because the guard has its own.
        own_checkpoint = state.checkpoint
        hold = state.hold
        if not state.is_paused and hold is not None and hold.checkpoint == own_checkpoint:
            own_checkpoint = None

        # A failed pin does not keep the record or the other pins from being tried.
        is_saved = self._try_step(self._pin_own_checkpoint, own_checkpoint)
        is_saved &= self._try_step(self._write_hold_record)
        if followed and not state.is_enabled:
            for model in followed:
                is_saved &= self._try_step(self._pin_other_model, model, change)
            is_saved &= self._try_step(self._write_hold_record)
        if not is_saved:
            # The guard of a demoted model must not bind the live model while another store fails.
            for model in followed:
                if model.name != self._models.live_model:
                    self._try_step(self._delete_live_marks, model.store)
        if not is_saved or change != self._changes:
            return False

        # The store of a model that cannot be read yet may need a change too.
        return self._delete_unneeded_snapshots(followed, own_checkpoint) and not self._models.faults

    def _delete_unneeded_snapshots(
        self, followed: list[FollowedModel], own_checkpoint: Cursor | None
    ) -> bool:
        """Keep only the snapshots of the pinned checkpoints. Return whether that succeeded in all stores."""
        others = self._job.publishing.others
        pinned = {
            model.store: self._snapshot_names(others.get(model.name), model.name)
            for model in followed
        }
        are_others_clean = True
        for url in sorted(self._stores):
            are_others_clean &= self._try_step(self._delete_snapshots, url, pinned.get(url, []))
        if are_others_clean:
            self._stores = set(pinned)

        own_names = self._snapshot_names(own_checkpoint)
        delete_in_own_store = partial(self._delete_snapshots, url=None, kept=own_names)
        return self._try_step(delete_in_own_store) and are_others_clean

    def _write_hold_record(self) -> None:
        state = self._job.publishing
        with self._lock:
            reasons = () if state.hold is None else state.hold.reasons
            held = HeldModels(
                state.since_us, state.is_paused, reasons, state.checkpoint, state.others
            )
        self._models.save_hold(
            held if held.is_paused or reasons else None, is_training_paused=self.is_training_paused
        )

    def _pin_other_model(self, model: FollowedModel, change: int) -> None:
        """Pin another job's newest checkpoint from before the hold, and from before the guard's bad data.

        `change` is the value of `_changes` when this save began. If the state has changed since, nothing is pinned.
        """
        state = self._job.publishing
        catalog = CheckpointCatalog(open_location(model.store))
        pinned = state.others.get(model.name)
        inventory = catalog.take_inventory()
        usable = [
            checkpoint
            for checkpoint in summarize_checkpoints(inventory)
            if checkpoint.model == model.specs[0].model and not checkpoint.missing_files
            if inventory.manifests[checkpoint.at].has_trained_model
        ]
        if not usable:
            raise NoCheckpointError(f"model {model.name} has no trained checkpoint yet")

        # `usable` is ordered from oldest to newest. The next steps narrow it down, and its last entry is chosen.
        # At first, take the checkpoints from before publishing stopped, or else all. Once one is pinned, take that
        # and older ones, or else the oldest.
        if pinned is None:
            older = [checkpoint for checkpoint in usable if checkpoint.created_us <= state.since_us]
            usable = older or usable
        else:
            limit = age_sort_key(pinned)
            older = [checkpoint for checkpoint in usable if age_sort_key(checkpoint.at) <= limit]
            usable = older or usable[:1]

        # The guard of the other job may hold that model too.
        last_good = inventory.pins.get(LAST_GOOD)
        if last_good is not None:
            limit = age_sort_key(last_good)
            older = [checkpoint for checkpoint in usable if age_sort_key(checkpoint.at) <= limit]
            usable = older or usable

        good_until_us = self._good_until_us(model.name)
        if good_until_us is not None:
            older = [checkpoint for checkpoint in usable if checkpoint.event_ts_us <= good_until_us]
            if not older:
                self._notify_once(
                    f"model {model.name} has no checkpoint as old as the last good one, so replicas "
                    "revert to its oldest, which may have trained on bad data"
                )
            usable = older or usable[:1]

        with self._lock:
            if change != self._changes:
                return
            state.others = {**state.others, model.name: usable[-1].at}
        self._job.fleet.request_heartbeat()
        self._create_hold_snapshots(catalog, usable[-1].at, model.name)

    def _good_until_us(self, name: str) -> int | None:
        """Return the event time beyond which another job's model must not have trained during a hold, if known."""
        hold = self._job.publishing.hold
        if hold is None:
            return None

        limits_us = []
        if hold.checkpoint is not None:
            limits_us.append(self._store.manifest_at(hold.checkpoint.epoch).event_ts_us)
        if hold.live_good_until_us and name == self._models.live_model:
            limits_us.append(hold.live_good_until_us)
        return min(limits_us, default=None)

    def _pin_own_checkpoint(self, cursor: Cursor | None) -> None:
        if cursor is not None:
            with self._store.open_catalog() as catalog:
                self._create_hold_snapshots(catalog, cursor)

    def _snapshot_names(self, cursor: Cursor | None, other_model: str | None = None) -> list[str]:
        """Return the names of the snapshots that pin a checkpoint of this job, or of another job's model."""
        if cursor is None:
            return []
        name = serving_snapshot_name(self._job.plan.name, cursor)
        # None stands for the job's own model in both names.
        is_live = other_model == self._models.live_model
        return [name, name + OF_LIVE_MODEL] if is_live else [name]

    def _create_hold_snapshots(
        self, catalog: CheckpointCatalog, cursor: Cursor, other_model: str | None = None
    ) -> None:
        for name in self._snapshot_names(cursor, other_model):
            create_snapshot(catalog, name, cursor, now_us=self._job.clock.now_us())

    def _delete_snapshots(self, url: str | None, kept: list[str]) -> None:
        """Delete this job's snapshots, except those named in `kept`, from another job's store or (None) its own."""
        location = self._store.location if url is None else open_location(url)
        self._delete_own_snapshots(location, lambda name: name not in kept)

    def _delete_live_marks(self, url: str) -> None:
        self._delete_own_snapshots(open_location(url), lambda name: name.endswith(OF_LIVE_MODEL))

    def _delete_own_snapshots(self, location: Location, is_unneeded: Callable[[str], bool]) -> None:
        for snapshot in list(CheckpointCatalog(location).snapshots()):
            own_name = serving_snapshot_name(self._job.plan.name, snapshot.manifest.at)
            is_of_this_job = snapshot.name.removesuffix(OF_LIVE_MODEL) == own_name
            if is_of_this_job and is_unneeded(snapshot.name):
                self._store.renew_lease()  # a replaced coordinator must not delete its successor's
                delete_snapshot(location, snapshot.name)

    def _is_servable(self, cursor: Cursor) -> bool:
        """Return whether a checkpoint is readable and has the job's current model. Raises StoreUnavailableError."""
        try:
            return self._store.manifest_at(cursor.epoch).model == self._job.layout.specs[0].model
        except StoreUnavailableError:
            raise
        except PsError:
            return False

    def _try_step(self, step: Callable[..., None], *arguments: object) -> bool:
        """Run one step of saving, and return whether it succeeded. Each type of error is logged once."""
        lifecycle = self._job.lifecycle
        if lifecycle.stopped.is_set():
            return False
        try:
            step(*arguments)
        except PsError as error:
            if not lifecycle.stopped.is_set() and not lifecycle.stop_if_replaced(error):
                text = f"cannot save which checkpoints replicas serve: {error}; will retry"
                self._notify_once(text, type(error).__name__)
            return False
        return True

    def _notify_once(self, message: str, kind: str | None = None) -> None:
        if (kind or message) not in self._reported:
            self._reported.add(kind or message)
            self._job.notify(message)
