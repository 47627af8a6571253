"""One simulated run: a job whose size, faults, admin operations and thread interleaving all follow from a seed."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from tests.simulation.autoscaling import checked_autoscaling, draw_autoscaling
from tests.simulation.cluster import simulated_cluster
from tests.simulation.drains import Drains
from tests.simulation.faults import Faults
from tests.simulation.files import FILES, Files
from tests.simulation.invariants import BARRIER, CONVERGES, COUNTED, FINISHED, PROGRESS, checked
from tests.simulation.item_calls import ItemCalls
from tests.simulation.layers import counted_as_large
from tests.simulation.operations import Operator
from tests.simulation.scheduler import InvariantError
from tests.simulation.served import HELD
from tests.simulation.settings import Setup
from trilith.base.errors import PsError
from trilith.cluster.coordinator.status import job_status

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.simulation.autoscaling import Autoscaling
    from tests.simulation.cluster import Cluster
    from tests.simulation.invariants import Checker
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.reports import JobStatus

# Faults and operations begin within this time, which is about how long the stream lasts.
_BUSY_S = 5.0
# Virtual seconds in which the job must recover. Three faults in a row, an expired lease and all timeouts take less.
_RECOVERY_S = 400.0
# Saving a pause is retried at least once a minute.
_CONVERGENCE_S = 90.0
# The calls by which a job makes its last checkpoint.
_STOP_STEPS = ("hello", "seal", "save")


@dataclass(frozen=True)
class Outcome:
    """The result of a run. `digest` is a hash of its whole trace; `counts` says what happened how often."""

    seed: int
    violation: InvariantError | None
    events: list[str]
    digest: str
    counts: Counter[str]


def run(seed: int) -> Outcome:
    """Run a job until it has finished, restarting it whenever it stops early."""
    counts: Counter[str] = Counter()
    setup, violation = _setup(random.Random(seed)), None  # noqa: S311
    setup = draw_autoscaling(setup, seed)
    if setup.layer_sync_interval_s is not None and seed % 5 != 0:
        setup = replace(setup, has_large_layers=True)
    try:
        with (
            counted_as_large(setup),
            simulated_cluster(setup, seed) as cluster,
            checked(cluster) as checker,
            checked_autoscaling(cluster, counts) as autoscaling,
        ):
            scheduler = cluster.scheduler
            scheduler.log(str(setup))
            _Run(cluster, checker, autoscaling, counts).finish(
                has_item_calls=seed % 8 == 7,
                has_drains=seed % 3 == 1,
                kills_last_leader=seed % 8 == 2,
                kills_layer_holder=setup.has_large_layers and setup.workers == 1 and seed % 3 != 2,
            )
    except InvariantError as error:
        violation = error
    counts.update(
        {
            "virtual seconds": round(scheduler.now_s),
            "thread switches": scheduler.switches,
            "checkpoints restored": checker.checkpoints,
            "served versions checked": checker.served.checks,
            "versions served with lagging layers": checker.layers.lagging,
            "publications of layers": checker.layers.publications,
            "batches replayed on the shards' layers": checker.layers.replays,
            "messages lost": cluster.network.lost,
            "messages delayed": cluster.network.delayed,
            "store operations failed": cluster.store.errors,
        }
    )
    return Outcome(seed, violation, scheduler.events, scheduler.digest(), counts)


def _setup(draw: random.Random) -> Setup:
    is_local = draw.random() < 0.15
    setup = Setup(
        shards=draw.choice([1, 2, 2, 3]),
        standbys=draw.choice([0, 1]),
        workers=draw.choice([1, 1, 2, 2, 3]),
        replicas=draw.choice([0, 1, 1]),
        lengths={name: draw.randint(12, 30) for name in "pqr"[: draw.choice([1, 2, 2, 3])]},
        batch_size=draw.choice([5, 8]),
        pace_s=draw.choice([0.3, 0.9]),
        staleness=0 if is_local else draw.choice([0, 1]),
        sync_interval_s=draw.choice([0.5, 1.0, 2.0]),
        checkpoint_every_s=draw.choice([0.5, 1.0, 1.0, 3.0, 3_600.0]),
        keep_checkpoints=draw.choice([1, 3, 1_000]),
        prune_after_checkpoints=draw.choice([1, 2, 30]),
        compact_after_blocks=draw.choice([2, 300]),
        log_blocks=(log_blocks := draw.choice([2, 600])),
        rollback_bytes=0 if log_blocks == 2 else 64 << 20,  # shards with little memory
        is_local=is_local,
        active_limits=tuple(draw.choices([1, 2, 4], k=draw.choice([0, 12]))),
    )
    has_guard, has_files = bool(setup.replicas) and draw.random() < 0.7, draw.random() < 0.3
    setup = replace(
        setup,
        lengths={**setup.lengths, **dict.fromkeys(FILES if has_files else (), 2)},
        keep_history_s=draw.choice([None, None, 4.0]),
        keep_copies=draw.choice([None, None, 6.0]),
        has_guard=has_guard,
        rolls_back=has_guard and draw.random() < 0.7,
        has_challenger=bool(setup.replicas) and draw.random() < 0.4,
        has_files=has_files,
        memory_rows=12 if draw.random() < 0.15 else None,
        evicts=draw.random() < 0.5,
        push_s=draw.choice([0.0, 0.5]),
        layer_sync_interval_s=draw.choice([None, None, 2.5, 3_600.0]),
        is_capacity=setup.batch_size == 8,
        saves_early=setup.log_blocks == 2,
    )
    if setup.compact_after_blocks == 300 and setup.batch_size == 5:  # these runs merge blocks
        return replace(setup, compact_after_blocks=6, compact_least_bytes=1, compact_share=1_000)
    return setup


def _status(coordinator: Coordinator) -> JobStatus:
    return job_status(coordinator, started_us=0, doing=None, paused=())


class _Run:
    def __init__(
        self, cluster: Cluster, checker: Checker, autoscaling: Autoscaling, counts: Counter[str]
    ) -> None:
        self._autoscaling = autoscaling
        self._cluster = cluster
        self._checker = checker
        self._counts = counts
        self._scheduler = cluster.scheduler
        self._random = cluster.scheduler.random
        self._faults = Faults(cluster, counts)
        self._operator = Operator(cluster, checker, self._faults, counts)
        self._items = ItemCalls(cluster, self._faults, counts)
        self._drains = Drains(cluster, self._faults, counts)
        self._files = Files(cluster, checker, self._operator, counts)
        self._kills_last_leader = False

    def finish(
        self,
        *,
        has_item_calls: bool,
        has_drains: bool,
        kills_last_leader: bool,
        kills_layer_holder: bool,
    ) -> None:
        self._kills_last_leader = kills_last_leader and not self._cluster.setup.is_local
        scheduler, draw = self._scheduler, self._random
        scheduler.preempt_every = draw.choice([0, 10, 40, 200])
        scheduler.preempt()
        if has_drains and not self._cluster.setup.is_local:
            self._drains.schedule(_BUSY_S)
        self._autoscaling.schedule()
        self._cluster.start()
        for _ in range(draw.choice([0, 1, 2, 2, 3, 4])):
            self._faults.schedule(_BUSY_S)
        if draw.random() < 0.25:
            self._operator.schedule_two_kinds(4, _BUSY_S)
        for _ in range(draw.choice([0, 0, 1, 1, 1, 2])):
            self._operator.schedule(draw.choice([1, 2, 3]), _BUSY_S)
        if self._cluster.setup.has_challenger:
            self._operator.schedule_promotion(draw.choice([0, 1, 2]), _BUSY_S / 2)
        if draw.random() < 0.25:
            self._operator.schedule_removals(_BUSY_S)
        if draw.random() < 0.2:
            self._operator.schedule_history()
        if self._cluster.setup.has_files:
            self._files.schedule(draw.choice([1, 2, 3]))
        if has_item_calls:
            self._items.schedule()
        if kills_layer_holder and not self._cluster.setup.is_local:
            self._operator.schedule_kill_and_scale(_BUSY_S)
        ending = draw.choice([self._train, self._train, self._serve, self._serve, self._interrupt])
        while not ending():
            self._counts["restart of the job"] += 1
            scheduler.log("the job is restarted")
            self._cluster.shut_down()
            self._cluster.start()
            ending = self._serve_without_faults
        self._checker.check_finished()
        self._checker.check_retained()
        self._operator.check_operations_durable()

    # Each way to end a job returns whether the job reports that it finished.

    def _train(self) -> bool:
        """Stop as soon as the job has finished, as `trilith train` does. Faults may still be in progress."""
        self._await(self._is_finished, "the job does not finish")
        return self._stop(faults=self._random.choice([0, 1, 2]), to_end=True)

    def _serve(self) -> bool:
        """Stop once the replicas serve the whole stream."""
        self._converge()
        return self._stop(faults=self._random.choice([0, 1]))

    def _serve_without_faults(self) -> bool:
        self._converge()
        if not self._stop(faults=0):
            self._scheduler.fail(PROGRESS, "the job cannot stop although there are no faults")
        return True

    def _interrupt(self) -> bool:
        """Stop or kill the whole job at a random moment."""
        self._scheduler.sleep(_BUSY_S * self._random.random())
        if self._random.random() < 0.5:
            return False
        self._await(lambda: self._cluster.coordinator, "no coordinator starts")
        return self._stop(faults=self._random.choice([0, 1]))

    def _converge(self) -> None:
        self._await(self._is_calm, "an operation hangs")

        def has_converged() -> bool:
            coordinator = self._cluster.coordinator
            if coordinator is None or coordinator.job.deletions.current.pending:
                return False
            return self._is_finished() and self._checker.replicas_serve_all(
                coordinator.job.ownership.skips
            )

        self._await(self._is_finished, "the job does not finish")
        if not self._scheduler.until(self._checker.served.are_holds_respected, _CONVERGENCE_S, 0.2):
            self._scheduler.fail(HELD, "a replica does not serve the held checkpoint")
        cluster = self._cluster
        cluster.has_bad_data = False
        self._scheduler.sleep(2.0 if cluster.setup.has_guard else 0.0)
        # If the guard cannot roll back, it leaves the decision to the operator.
        is_left = any(
            "not rolling back" in line or "stays held" in line for line in cluster.messages
        )
        if is_left or cluster.coordinator.job.publishing.is_paused:
            cluster.in_coordinator("resume", lambda: cluster.target.resume("publishing")).result()
        if not self._scheduler.until(has_converged, _CONVERGENCE_S, 0.2):
            self._scheduler.fail(CONVERGES, "a replica does not serve the whole stream")
        if not self._scheduler.until(self._is_count_true, _CONVERGENCE_S, 1.0):
            self._scheduler.fail(COUNTED, "the status keeps a wrong count")
        self._autoscaling.check_released()

    def _is_count_true(self) -> bool:
        if (coordinator := self._cluster.coordinator) is None:
            return False
        status = _status(coordinator)
        return bool(status.shards) and status.examples in self._checker.true_example_counts(
            status.shards[0].positions, status.skips
        )

    def _stop(self, faults: int, *, to_end: bool = False) -> bool:
        cluster, coordinator = self._cluster, self._cluster.coordinator
        if coordinator is None:
            return False
        is_calm = not faults and self._is_calm()
        for _ in range(faults):
            self._faults.schedule(0.3, self._random.choice([(), _STOP_STEPS, _STOP_STEPS]))
        # A random fault rarely hits a leader between the end of the stream and the last checkpoint.
        if faults and self._kills_last_leader:
            leader = coordinator.job.leaders.leader_of(0)
            if leader is not None:
                self._faults.kill(leader.instance)
        self._scheduler.log("stop")
        stopped = cluster.in_coordinator("stop", lambda: coordinator.stop(to_end=to_end))
        self._await(stopped.done, "the stop hangs")
        try:
            manifest = stopped.result()
        except PsError as error:
            self._scheduler.log(f"the stop failed: {error}")
            return False
        if is_calm and manifest is not None and not manifest.aligned:
            self._scheduler.fail(BARRIER, "the shards of the last checkpoint differ")
        if to_end and not coordinator.is_finished:
            self._scheduler.fail(FINISHED, "the job ends early without an error")
        if manifest is not None and (is_calm or coordinator.is_finished):
            self._checker.check_final_count(_status(coordinator).examples, manifest)
        return coordinator.is_finished

    def _is_calm(self) -> bool:
        actors = self._operator, self._files, self._items, self._drains, self._autoscaling
        return self._faults.is_calm and all(actor.is_idle for actor in actors)

    def _is_finished(self) -> bool:
        coordinator = self._cluster.coordinator
        if coordinator is None or self._cluster.coordinator_instance.running.is_suspended:
            return False
        self._operator.resume_training()
        if coordinator is not self._cluster.coordinator:
            return False
        finished = self._cluster.in_coordinator("look", lambda: coordinator.is_finished)
        try:
            return finished.result() and coordinator is self._cluster.coordinator
        except PsError:
            return False

    def _await(self, holds: Callable[[], object], otherwise: str) -> None:
        if not self._scheduler.until(holds, _RECOVERY_S, 0.2):
            self._scheduler.fail(PROGRESS, otherwise)
        self._scheduler.raise_failure()
