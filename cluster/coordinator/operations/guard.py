"""The guard of a job: replicas get nothing that was learned from bad data.

When a window of the stream is not as usual:

1. replicas are told to apply nothing more
2. the last good checkpoint is kept under the name `last-good`, and replicas serve that
3. whoever looks after the job is told

Training goes on, and what it learns is saved. With on_alarm: hold, replicas get all of it once a window is as
usual again. With roll_back, the shards go back to that checkpoint once the data are good, what came since is left
out, and replicas go on after the next good window; but not where the stream only stood still. The name is deleted last.

A crash after 2 leaves it held: whoever starts the job then finds the name. One before is found out again.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, NoCheckpointError, PsError
from trilith.cluster.coordinator.barrier import standstill
from trilith.cluster.coordinator.job import Hold
from trilith.cluster.coordinator.operations.rollback import roll_back
from trilith.cluster.coordinator.operations.snapshot import STANDSTILL_S, commit_present, pin
from trilith.cluster.coordinator.operations.webhook import Webhook
from trilith.cluster.coordinator.pace import beat_s, review_s
from trilith.cluster.coordinator.reports import GuardStatus
from trilith.ingest.errors import WorkerError
from trilith.ps.store.names import GUARD, LAST_GOOD
from trilith.ps.store.snapshots import delete_snapshot
from trilith.worker.errors import GuardError
from trilith.worker.guard.guard import Guard, encode_guard, restore_guard
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.windows import StreamWindows

if TYPE_CHECKING:
    from collections.abc import Hashable

    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.manifest import Skips
    from trilith.worker.guard.settings import GuardSection
    from trilith.worker.heartbeat import WorkerHeartbeat

# Workers report what they observe twice a second.
_LOOK_S = 0.5
# A worker that was not heard of for longer does not wait for records: it may be gone.
_SILENT_S = 2.0
# What is usual is saved that often at most.
_SAVE_S = 60.0
_CLOSE_S = 5.0


class PublishingGuard:
    """Made before replicas start. run() and step() are one thread's; any may ask for the status, or release()."""

    def __init__(self, coordinator: Coordinator, plan: GuardSection) -> None:
        """Go on as the store says: it may be held since before this process. Raises StoreError."""
        self._coordinator, self._job, self._plan = coordinator, coordinator.job, plan
        job_plan = coordinator.plan
        columns = ObservedColumns.of(job_plan.examples.features.layout, job_plan.train.metrics)
        self._guard = Guard(columns, plan)
        self._windows = StreamWindows(columns, plan.window_s)
        self._webhook = None if plan.webhook is None else Webhook(plan.webhook)
        self._is_released = threading.Event()
        self._latest = -1
        # The newest checkpoint that had learned from nothing later than the latest good window's beginning; and those
        # since, in order, each with the window that its newest example is in.
        newest = self._job.store.newest
        self._good = None if newest is None else newest.at
        self._later: deque[tuple[int, Cursor]] = deque()
        # Whether the job has gone back since: what was held ends with a good window that was learned after it.
        self._has_gone_back = False
        self._looked_s = self._job.clock.monotonic_s()
        self._saved_s: float | None = None
        self._told: str | None = None
        self._restore()

    def status(self) -> GuardStatus:
        hold = self._job.publishing.hold
        if hold is not None:
            epoch = 0 if hold.checkpoint is None else hold.checkpoint.epoch
            return GuardStatus("holding", hold.reasons, hold.since_us, epoch)
        return GuardStatus("watching" if self._guard.is_ready(self._latest) else "learning")

    def run(self) -> None:
        """Look at the stream until the job ends."""
        job = self._job
        while not job.lifecycle.stopped.wait(max(_LOOK_S, review_s(job.fleet.workers))):
            try:
                self.step()
            except (PsError, WorkerError) as error:
                is_over = job.lifecycle.stopped.is_set() or job.lifecycle.stop_if_replaced(error)
                if not is_over and str(error) != self._told:
                    self._told = str(error)
                    job.say(f"guard: {error}")
        if self._webhook is not None:
            self._webhook.close(_CLOSE_S)

    def step(self) -> None:
        """Look once at what workers have observed. Raises what a rollback and the store raise."""
        if self._is_released.is_set():
            self._is_released.clear()
            if self._job.publishing.hold is not None:
                self._guard.accept()
                self._release("an operator has released it")
        live = self._take_in()
        self._note_checkpoint()
        for number, seen in self._windows.closed(live):
            self._guard.close(number, seen)
            self._latest = number
            # After each: where many are over at once, good ones may have come after a bad one.
            if self._job.publishing.hold is not None:
                self._go_on()
            elif self._guard.alarms:
                self._hold()
            else:
                self._note_good(number)
                self._save()
        opened = self._windows.open(live)
        if opened is not None:
            self._guard.look(*opened)
        if self._guard.alarms and self._job.publishing.hold is None:
            self._hold()

    def release(self) -> None:
        """Somebody has looked at it: publish, within a second, and take what comes from now on for usual."""
        self._is_released.set()

    def _take_in(self) -> dict[Hashable, WorkerHeartbeat]:
        """What workers say; those that still read, or wait for records."""
        job = self._job
        live: dict[Hashable, WorkerHeartbeat] = {}
        now_s = job.clock.monotonic_s()
        passed_s, self._looked_s = now_s - self._looked_s, now_s
        heard = job.members.heard_within(_SILENT_S + beat_s(job.fleet.workers))
        for worker, heartbeat in job.members.workers().items():
            if heartbeat.observed is None:
                continue
            source = heartbeat.process, heartbeat.generation
            self._windows.note(source, heartbeat.observed)
            if heartbeat.phase == "learning" and worker in heard:
                live[source] = heartbeat
                self._windows.wait(source, passed_s)
        return live

    def _note_checkpoint(self) -> None:
        newest = self._job.store.newest
        if newest is None:
            return
        window = self._windows.number_at(newest.event_ts_us)
        if self._later and self._later[-1][0] == window:
            self._later.pop()
        self._later.append((window, newest.at))

    def _note_good(self, number: int) -> None:
        """A good window is over. Its end may have been bad already, so checkpoints of it are not good yet."""
        while self._later and self._later[0][0] < number:
            self._good = self._later.popleft()[1]

    def _go_on(self) -> None:
        """A window is over while publishing is held: perhaps it need not be any more."""
        guard = self._guard
        rolls_back = self._plan.on_alarm == "roll_back" and guard.has_bad_data
        if rolls_back and self._good is not None:
            if not guard.is_only_model:
                self._has_gone_back = False
                return
            if not self._has_gone_back:
                self._roll_back(self._good)
                self._has_gone_back = True
                return
        # One that was started anew, and has lost what was usual, cannot tell that it is over.
        if not guard.alarms and guard.is_ready(self._latest):
            self._release("the data are as usual again")

    def _hold(self) -> None:
        job = self._job
        reasons = tuple(str(alarm) for alarm in self._guard.alarms)
        job.publishing.hold = Hold(reasons, job.clock.now_us())  # 1
        job.fleet.nudge()
        self._has_gone_back = False
        where = "replicas stay where they are"
        if self._good is not None:
            try:
                store = job.store.checkpoints("the guard")
                self._good = self._pin(store, self._good)  # 2
            except PsError as error:
                job.say(f"guard: the last good checkpoint could not be kept: {error}")
            else:
                job.publishing.hold = Hold(reasons, job.publishing.hold.since_us, self._good)
                job.fleet.nudge()
                where = f"replicas serve the checkpoint of epoch {self._good.epoch}"
        self._save(at_once=True)
        self._tell("held", f"publishing is held, {where}: {'; '.join(reasons)}")  # 3

    def _pin(self, store: CheckpointStore, good: Cursor) -> Cursor:
        with suppress(NoCheckpointError), store.reading() as catalog:
            delete_snapshot(catalog.location, LAST_GOOD)
        kept = pin(store, LAST_GOOD, good.epoch, self._job.clock)
        return store.manifest_of(kept.epoch).at

    def _release(self, why: str) -> None:
        job = self._job
        if job.publishing.hold is not None and job.publishing.hold.checkpoint is not None:
            with (
                suppress(NoCheckpointError),
                job.store.checkpoints("the guard").reading() as catalog,
            ):
                delete_snapshot(catalog.location, LAST_GOOD)
        job.publishing.hold = None
        job.fleet.nudge()
        self._tell("released", f"publishing goes on: {why}")

    def _roll_back(self, good: Cursor) -> None:
        """Back to the last good checkpoint, without all that came since."""
        coordinator, job = self._coordinator, self._job
        with coordinator.operations.turn, standstill(job, "the guard's rollback", STANDSTILL_S):
            target = job.store.checkpoints("the guard").manifest_of(good.epoch)
            present = commit_present(coordinator)
            skips: Skips = {
                partition: ((target.positions.get(partition, 0), end),)
                for partition, end in present.positions.items()
                if end > target.positions.get(partition, 0)
            }
            report = roll_back(coordinator, good.epoch, skips)
        skipped = sum(end - begin for ranges in skips.values() for begin, end in ranges)
        self._tell(
            "rolled_back",
            f"went back from epoch {report.from_epoch} to {good.epoch}, without {skipped:,} records that came "
            "since; replicas follow after the next good window",
        )
        self._later.clear()
        # The window that was being learned is known in part only.
        self._windows.begin_at(1 + self._windows.number_at(present.event_ts_us))

    def _tell(self, event: str, message: str) -> None:
        job, hold = self._job, self._job.publishing.hold
        job.say(f"guard: {message}")
        if self._webhook is not None:
            self._webhook.tell(
                {
                    "text": f"{job.plan.name}: {message}",
                    "job": job.plan.name,
                    "event": event,
                    "reasons": [] if hold is None else list(hold.reasons),
                    "epoch": None
                    if hold is None or hold.checkpoint is None
                    else hold.checkpoint.epoch,
                    "at": datetime.fromtimestamp(job.clock.now_us() / 1e6, UTC).isoformat(),
                }
            )

    def _restore(self) -> None:
        """What is usual, and whether it is held, as the store has it."""
        job = self._job
        if job.plan.store is None:
            return
        with job.store.checkpoints("the guard").reading() as catalog:
            location, held = catalog.location, catalog.survey().pins.get(LAST_GOOD)
        with suppress(FileMissingError):
            try:
                restore_guard(self._guard, location.read(GUARD))
            except GuardError as error:
                job.say(f"guard: begins afresh: {error}")
        if held is not None:
            self._good = held
            job.publishing.hold = Hold(
                ("it was held when the job stopped",), job.clock.now_us(), held
            )
            job.say(
                f"guard: publishing is still held, replicas serve the checkpoint of epoch {held.epoch}; "
                "it goes on once the data are as usual, or with ps-admin resume publishing"
            )

    def _save(self, *, at_once: bool = False) -> None:
        """Keep what is usual for whoever starts the job next, now and then."""
        job, now_s = self._job, self._job.clock.monotonic_s()
        is_young = self._saved_s is not None and now_s - self._saved_s < _SAVE_S
        if job.plan.store is None or (is_young and not at_once):
            return
        self._saved_s = now_s
        try:
            with job.store.checkpoints("the guard").reading() as catalog:
                location = catalog.location
            with location.writer(GUARD) as file:
                file.write(encode_guard(self._guard))
        except PsError as error:
            job.say(f"guard: what is usual could not be saved: {error}")
