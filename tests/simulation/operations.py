"""Admin operations that the seed requests while the job runs."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from tests.simulation.challenger import NAME, SOURCE
from tests.simulation.invariants import BARRIER, DURABLE
from trilith.base.errors import NoCheckpointError, PsError
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.names import BASES, DELETIONS, MANIFESTS, WITHDRAWALS
from trilith.ps.store.records.serving_record import read_serving_record
from trilith.ps.store.removals.ranges import subtract_ranges, union_ranges
from trilith.ps.stream import EVENT_TIME

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable

    from tests.simulation.cluster import Cluster
    from tests.simulation.faults import Faults
    from tests.simulation.invariants import Checker
    from trilith.cluster.admin.job_target import JobTarget
    from trilith.ps.store.manifest import Skips

    Operation = Callable[[JobTarget], None]

_PAUSE_S, _OTHERS_S = 2.0, 30.0
# About how long an operation takes, and the calls and writes that are its steps.
_OPERATION_S = 0.4
_STEPS = {
    "rollback": ("roll_back", "roll_back", "save", "restore", BASES, MANIFESTS),
    "reshard": ("restore", "lead", BASES, MANIFESTS),
    "failover": ("lead", "restore", "follow"),
    "forget": ("forget", "save", DELETIONS, MANIFESTS),
    "withdraw": (WITHDRAWALS,),
}


class Operator:
    """Requests operations, and remembers what the completed ones promised. Any of them may fail with a PsError.

    counts: how many operations of each kind completed.
    """

    def __init__(
        self, cluster: Cluster, checker: Checker, faults: Faults, counts: Counter[str]
    ) -> None:
        self.counts = counts
        self._faults = faults
        self._cluster = cluster
        self._checker = checker
        self._scheduler = cluster.scheduler
        self._random = cluster.scheduler.random
        self._active = self._names = 0
        self._snapshots: list[str] = []
        # The skipped ranges that the job must have; None after a rollback whose outcome is unknown.
        self._skips: Skips | None = {}
        # The ranges that were lifted and not skipped again. A checkpoint that has left them out still lists them.
        self._lifted: Skips = {}
        self._rollbacks = self._running_rollbacks = 0

    @property
    def is_idle(self) -> bool:
        return self._active == 0

    @property
    def is_rolling_back(self) -> bool:
        return self._running_rollbacks > 0

    def schedule(self, operations: int, within_s: float) -> None:
        """Schedule some operations one after the other, the first for a random moment within this time."""
        self._schedule(self._random.choices(self._kinds(), k=operations), within_s)

    def schedule_two_kinds(self, operations: int, within_s: float) -> None:
        """Schedule operations of two random kinds, which otherwise rarely follow each other."""
        kinds = self._random.choices(self._kinds(), k=2)
        self._schedule(self._random.choices(kinds, k=operations), within_s)

    def schedule_promotion(self, others: int, within_s: float) -> None:
        """Schedule adding the challenger, and some more operations."""
        self._schedule([self._promote, *self._random.choices(self._kinds(), k=others)], within_s)

    def schedule_removals(self, within_s: float) -> None:
        """Schedule a withdrawal and a deletion, each followed by an operation that might undo it.

        A second withdrawal ends the series, because a new coordinator writes the list only when it changes.
        """
        removals = self._random.sample([self._withdraw, self._forget], k=2)
        pairs = ((removal, self._random.choice(self._kinds())) for removal in removals)
        operations = [operation for pair in pairs for operation in pair]
        self._schedule([*operations, self._withdraw], within_s)

    def schedule_kill_and_scale(self, within_s: float) -> None:
        """Kill the only worker once it has unpublished layers, and add a second one. Random faults rarely do that."""

        def run() -> None:
            if self._scheduler.until(lambda: self._checker.layers.are_unpublished, within_s):
                self._request(self._kill_and_scale)
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("operator", run)

    def schedule_history(self) -> None:
        """Once the other operations have ended, roll back to each listed checkpoint, newest first."""

        def run() -> None:
            self._scheduler.until(lambda: self._active == 1, _OTHERS_S, 0.5)
            self._request(self._history)
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("operator", run)

    def check_operations_durable(self) -> None:
        """Check that the store still has the effects of the completed operations."""
        scheduler, newest = self._scheduler, self._checker.newest
        with scheduler.atomic():
            pinned = CheckpointCatalog(self._cluster.store).take_inventory().pins
        self._checker.removals.check_store()
        for name in self._snapshots:
            if name not in pinned:
                scheduler.fail(DURABLE, f"snapshot {name} is gone")
        is_known = newest is not None and not self._cluster.setup.rolls_back
        if is_known and self._skips not in (None, dict(newest.skips)):
            scheduler.fail(DURABLE, f"the job skips {newest.skips} instead of {self._skips}")

    def _schedule(self, operations: list[Operation], within_s: float) -> None:
        def run() -> None:
            self._scheduler.sleep(within_s * self._random.random())
            for operation in operations:
                self._request(operation)
                self._scheduler.sleep(_PAUSE_S * self._random.random())
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("operator", run)

    def _kinds(self) -> list[Operation]:
        """List the operations that the job supports, and repeat those that should be frequent."""
        setup, frequent = self._cluster.setup, [self._rollback, self._reshard]
        if not setup.is_local:
            frequent.append(self._scale)
        if setup.has_guard:
            frequent += [self._alarm, self._pause]
        if setup.has_challenger:
            frequent.append(self._promote)
        return [self._snapshot, self._failover, self._pause, *frequent * 2]

    def _request(self, operation: Operation) -> None:
        """Request an operation. Often a fault is aimed at it."""
        cluster = self._cluster
        name, target = operation.__name__.strip("_"), cluster.target
        if cluster.coordinator is None or target is None:
            return
        if self._random.random() < 0.4:
            self._faults.schedule(_OPERATION_S, _STEPS.get(name, ()))
        self._scheduler.log(f"operation: {name}")
        try:
            cluster.in_coordinator(name, lambda: operation(target)).result()
        except PsError as error:
            self._scheduler.log(f"operation: {name} failed: {error}")
        else:
            self.counts[name] += 1

    def _snapshot(self, target: JobTarget) -> None:
        self._names += 1
        name = f"s{self._names}"
        target.create_snapshot(name)
        self._snapshots.append(name)
        with self._scheduler.atomic():
            catalog = CheckpointCatalog(self._cluster.store)
            manifest = catalog.read(catalog.find(name))
        if not manifest.aligned:
            self._scheduler.fail(BARRIER, f"the shards of snapshot {name} differ")
        self._checker.check_checkpoint(manifest)

    def _rollback(self, target: JobTarget, epoch: int | None = None) -> None:
        self._running_rollbacks += 1  # stays raised if the coordinator dies
        try:
            self._roll_back_to(target, epoch)
        except PsError:
            self._running_rollbacks -= 1
            raise
        self._running_rollbacks -= 1

    def _roll_back_to(self, target: JobTarget, epoch: int | None) -> None:
        """Roll back to a checkpoint, by default any listed one, if it has trained on the compacted files."""
        stream, checker = self._cluster.stream, self._checker
        checkpoints = target.checkpoints()
        if not checkpoints:
            self._snapshot(target)
            checkpoints = target.checkpoints()
        checkpoints = [
            checkpoint
            for checkpoint in checkpoints
            if epoch in (None, checkpoint.epoch)
            and stream.is_fully_read(checker.expanded(checkpoint.positions), stream.compacted)
        ]
        if not checkpoints:
            raise NoCheckpointError("no checkpoint has trained on the compacted files")
        checkpoint = self._random.choice(checkpoints)
        begin = checkpoint.positions.get("p", 0) + self._random.randrange(8)
        times = {EVENT_TIME: (((begin + 3) * 10**6, (begin + 6) * 10**6),)}
        skips = self._random.choice(
            [{}, {"p": ((begin, begin + 5),)}, {"p": ((begin, begin + 9),)}, times]
        )
        self._rollbacks += 1
        number, earlier, self._skips = self._rollbacks, self._skips, None
        lifts = number % 3 != 2
        is_alone = self._active == 1
        report = target.rollback(checkpoint.epoch, skips, dry_run=False, lifts=lifts)
        required = subtract_ranges(earlier or {}, self._lifted)
        lifted = union_ranges(self._lifted, report.learned_again) if lifts else self._lifted
        self._lifted = subtract_ranges(lifted, skips)
        if number == self._rollbacks and is_alone:
            if not lifts and subtract_ranges(required, report.skips):
                self._cluster.scheduler.fail(DURABLE, f"a rollback forgot the ranges {earlier}")
            self._skips = dict(report.skips)

    def _history(self, target: JobTarget) -> None:
        for checkpoint in reversed(target.checkpoints()[:6]):
            with suppress(NoCheckpointError):  # it was pruned meanwhile
                self._rollback(target, checkpoint.epoch)

    def _reshard(self, target: JobTarget) -> None:
        shards = len(target.status().shards)
        target.reshard(self._random.choice([n for n in (1, 2, 3) if n != shards]), dry_run=False)

    def _scale(self, target: JobTarget) -> None:
        replicas = self._random.choice([None, 1, 2]) if self._cluster.setup.replicas else None
        target.scale(workers=self._random.choice([1, 1, 2, 3, 4]), replicas=replicas)

    def _kill_and_scale(self, target: JobTarget) -> None:
        """Lose the layers that the worker has not published, so that the shards must train them again."""
        self._faults.kill(self._cluster.worker_instances[0])
        target.scale(workers=2, replicas=None)

    def _withdraw(self, target: JobTarget) -> None:
        self._checker.removals.withdraw(target)

    def _forget(self, target: JobTarget) -> None:
        self._checker.removals.forget(target, self._random.randrange(2))

    def _failover(self, target: JobTarget) -> None:
        target.failover(self._random.randrange(2))

    def _promote(self, target: JobTarget) -> None:
        """Add the challenger if necessary. Then promote either model, or remove the challenger."""
        if NAME not in target._coordinator.models.names:
            target.add_model(SOURCE, 0.25, new_columns=False)
            self._scheduler.until(lambda: _is_loaded(target), 2 * _PAUSE_S, 0.5)
        name = self._random.choice([NAME, NAME, NAME, self._cluster.plan.name, None])
        if name is None:
            target.remove_model(NAME)
        else:
            target.promote(name, max_behind_s=1e9)

    def _pause(self, target: JobTarget) -> None:
        what = self._random.choice(["training", "publishing"])
        target.pause(what)
        if what == "training":
            with self._scheduler.atomic():
                is_saved = read_serving_record(self._cluster.store).is_training_paused
                if target is self._cluster.target and "training" in target._paused_activities:
                    self._checker.is_training_paused = is_saved
        if self._ends_soon():
            self._scheduler.sleep(3.0 * self._random.random())
            self._resume(target, what)

    def _resume(self, target: JobTarget, what: str) -> None:
        if what == "training":
            self._checker.is_training_paused = False
            self._checker.resumptions += 1
        target.resume(what)

    def resume_training(self) -> None:
        """Once all operations have ended, end a pause of training that they left."""
        cluster, target = self._cluster, self._cluster.target
        if self.is_idle and cluster.coordinator and "training" in target._paused_activities:
            with suppress(PsError):
                cluster.in_coordinator("resume", lambda: self._resume(target, "training")).result()

    def _alarm(self, _: JobTarget) -> None:
        self._cluster.has_bad_data = True
        self._scheduler.sleep(1.0)
        if self._ends_soon():
            self._scheduler.sleep(3.0 * self._random.random())
            self._cluster.has_bad_data = False

    def _ends_soon(self) -> bool:
        """Draw whether a pause or an alarm ends before the next operation, and whether a replica restarts."""
        replicas = self._cluster.replica_instances
        if replicas and not self._cluster.setup.is_local and self._random.random() < 0.5:
            self._faults.kill(self._random.choice(replicas))
        return self._random.random() < 0.5


def _is_loaded(target: JobTarget) -> bool:
    return all(model.ready == model.replicas for model in target._served_models())
