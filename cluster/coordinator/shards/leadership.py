"""Keep a leader for every shard, replacing processes that die."""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    JobBusyError,
    PsError,
    ShardUnavailableError,
    SpecError,
    TrilithError,
    is_permanent,
)
from trilith.cluster.coordinator.context import without_worker_state
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.retry_deadline import RetryDeadline
from trilith.cluster.coordinator.shards.election import (
    Candidate,
    elect_leader,
    has_uncommitted_rollback,
)
from trilith.cluster.coordinator.state.leaders import InstanceProcess, ShardLeader, live_processes
from trilith.cluster.errors import RunError
from trilith.ps.net.routing_table import Leader
from trilith.ps.server.port import time_until_stall_s

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.fleet import ShardInstance
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.cluster.coordinator.shards.election import Election
    from trilith.ps.block.block import Cursor
    from trilith.ps.server.port import ShardServerStatus
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.manifest import Manifest

logger = logging.getLogger(__name__)

# A process that does not respond to hello() within this time is not elected.
HELLO_S = 5.0
_FIRST_RETRY_S = 0.05
_MOST_RETRY_S = 1.0
_POLL_S = 0.1
# The maximum number of concurrent restores. Each blocks one thread.
_AT_ONCE = 256
# Further restores in one election do not count as progress, because they are likely to fail again.
_MOST_RESTORES = 3
# How long an election is retried after errors that are neither an outage nor certainly permanent.
_GIVE_UP_S = 60.0
# An election has failed once this many processes were lost while they loaded the shard.
_MOST_LOST_PROCESSES = 5
# A job that keeps serving after a failed election tries again this often, so that a repair takes effect.
_AFTER_FAILURE_S = 60.0


class _UnusableStateError(PsError):
    """The elected process cannot lead with the state that it holds, so the next attempt must restore it."""


class _Restores(NamedTuple):
    """The restores that one election has started."""

    latest_instance: ShardInstance
    attempts: int


class LeaderElector:
    """Runs shard leader elections in background threads. Thread-safe.

    An election is retried until it succeeds or its RetryDeadline passes. It then sets `failure`, which ends the job.
    """

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._pool = ThreadPoolExecutor(_AT_ONCE, thread_name_prefix="lead")
        # `_changed` guards the start and end of elections, and the three counters. While a shard's election runs,
        # only its thread writes that shard's entries in the dicts below.
        self._changed = threading.Condition()
        self._elections: set[int] = set()
        # The shards whose next election attempt must reload the newest checkpoint.
        self._must_reload: set[int] = set()
        # By shard, the processes that stopped responding while they loaded it in the running election.
        self._lost_processes: dict[int, set[str]] = {}
        self._restores: dict[int, _Restores] = {}
        self._busy_count = 0  # election attempts in flight
        self._suspend_count = 0  # callers within suspend_elections()
        self._changes = 0  # calls of retry_elections()

        # By shard: where its leader got its state ("store" or "standby"), and why it has no leader.
        self.sources: dict[int, str] = {}
        self.errors: dict[int, TrilithError] = {}
        # By shard, the error with which its election has failed. Only a later success removes it.
        self.failures: dict[int, TrilithError] = {}
        # Unreadable files that a shard's restore could not avoid.
        self.damaged: set[str] = set()
        # The names of the processes that must leave their machines. A drain replaces this set.
        self.leaving: frozenset[str] = frozenset()

    def ensure_leader(self, shard: int, *, may_keep: bool = True, avoid: str | None = None) -> None:
        """Start electing a shard's leader in the background, preferably not the process `avoid`.

        If `may_keep` is False, the leader reloads the newest checkpoint, even in an election that has begun.
        """
        with self._changed:
            if not may_keep:
                self._must_reload.add(shard)
            if shard in self._elections:
                return
            self._elections.add(shard)
        with suppress(RuntimeError):  # the pool is closed, because the coordinator has stopped
            self._pool.submit(self._retry_until_elected, shard, avoid)

    def is_electing(self, shard: int) -> bool:
        """Return whether an election is running for the shard."""
        return shard in self._elections

    @property
    def failure(self) -> TrilithError | None:
        """The error of an election that has failed, or None."""
        return next(iter(self.failures.copy().values()), None)

    @property
    def permanent_error(self) -> TrilithError | None:
        """The error of an election that has failed, or whose last attempt ended with a permanent error."""
        return self.failure or next(filter(is_permanent, self.errors.copy().values()), None)

    def forget_errors(self) -> None:
        """Forget all errors, because the job has chosen another checkpoint. Elections must be suspended."""
        self.errors.clear()
        self.failures.clear()

    def make_stall_timer(self, timeout_s: float) -> Callable[[], float]:
        """Return a function that gives the time left until no restore has made progress for `timeout_s`."""
        now_s = self._job.clock.monotonic_s
        deadline_s = now_s() + timeout_s

        def remaining_s() -> float:
            nonlocal deadline_s
            # Once the deadline has passed, the first restore that has made progress within `timeout_s` extends it.
            for instance, attempts in list(self._restores.values()):
                if now_s() >= deadline_s and attempts <= _MOST_RESTORES:
                    deadline_s = time_until_stall_s(instance.port, "load", timeout_s) + now_s()
            return max(0.0, deadline_s - now_s())

        return remaining_s

    def retry_elections(self) -> None:
        """Make waiting elections retry now, because a process has started or exited."""
        with self._changed:
            self._changes += 1
            self._changed.notify_all()

    @property
    def is_suspended(self) -> bool:
        return self._suspend_count > 0

    @contextmanager
    def suspend_elections(
        self, timeout_s: float, reporter: WaitReporter = NO_REPORTER
    ) -> Iterator[None]:
        """Suspend elections, after waiting for running attempts. Raises JobBusyError, OperationCancelledError."""
        deadline_s = self._job.clock.monotonic_s() + timeout_s
        with self._changed:
            self._suspend_count += 1
        try:
            with self._changed:
                while not self._changed.wait_for(lambda: self._busy_count == 0, _POLL_S):
                    if self._job.clock.monotonic_s() >= deadline_s:
                        raise JobBusyError(
                            f"replacing a shard has taken more than {timeout_s:g} s; check the job's "
                            "status, and try again when all shards are up"
                        )
                    reporter.report_waiting("a shard to be replaced")
            reporter.end_wait()
            yield
        finally:
            with self._changed:
                self._suspend_count -= 1
                self._changed.notify_all()

    def close(self) -> None:
        """Cancel the queued elections, without waiting for running ones."""
        with self._changed:
            self._changed.notify_all()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def candidates(self, shard: int, avoid: str | None = None) -> list[Candidate]:
        """Return the processes that could lead a shard. The process `avoid` is a last resort."""
        job = self._job
        live = live_processes(job.fleet.instances(shard))
        others = {name: process for name, process in live.items() if process.process != avoid}
        statuses = self._fetch_statuses(others)
        if not statuses and len(others) < len(live):
            statuses = self._fetch_statuses(live)

        # A fleet may not have noticed yet that a process has been replaced, or that it is gone.
        current = [
            Candidate(live[name].instance, status)
            for name, status in statuses.items()
            if live[name].instance.process == status.process
        ]
        for candidate in current:
            job.record(candidate.status)
        return [
            candidate
            for candidate in current
            if self.is_compatible(candidate.instance, candidate.status)
        ]

    def _fetch_statuses(
        self, processes: Mapping[str, InstanceProcess]
    ) -> Mapping[str, ShardServerStatus]:
        """Return the status of each process that responds in time, by instance name."""
        responses = self._job.fanout.call_all(
            "hello", processes, lambda _, process: process.instance.port.hello(), HELLO_S
        )
        return responses.results

    def is_compatible(self, instance: ShardInstance, status: ShardServerStatus) -> bool:
        """Return whether a process runs the job's code."""
        return self._job.compatibility.check_process(instance.name, status)

    def restore(
        self, instance: ShardInstance, spec: ShardSpec, shards: int, manifest: Manifest | None
    ) -> ShardServerStatus:
        """Restore a shard into an instance, avoiding damaged files. Raises StoreError, ShardUnavailableError."""
        job = self._job
        damaged = set[str]()
        while True:
            try:
                sent = None if manifest is None else without_worker_state(manifest)
                return instance.port.restore(job.term, spec, shards, sent)
            except (CorruptFileError, FileMissingError) as error:
                intact = None
                if manifest is not None:
                    damaged.add(error.name)
                    intact = job.store.require_store("restoring").without_damage(manifest, damaged)
                if intact is None:
                    self.damaged |= damaged
                    job.leaders.notify()
                    raise
                job.notify(f"shard {spec.shard}: {error}; restoring without it")
                manifest = intact

    def _retry_until_elected(self, shard: int, avoid: str | None) -> None:
        job = self._job
        deadline = RetryDeadline(job.clock, _GIVE_UP_S, self._is_store_down)
        retry_s = _FIRST_RETRY_S
        while not job.lifecycle.stopped.is_set():
            seen_changes = self._changes
            if self._attempt_election(shard, avoid, deadline):
                with self._changed:
                    # A reload that was requested during the attempt needs another attempt.
                    if shard not in self._must_reload:
                        self._end_election(shard)
                        return
                continue

            with self._changed:
                self._changed.wait_for(
                    lambda: self._changes != seen_changes or job.lifecycle.stopped.is_set(),  # noqa: B023
                    _AFTER_FAILURE_S if shard in self.failures else retry_s,
                )
            retry_s = min(_MOST_RETRY_S, 2 * retry_s)

        with self._changed:
            self._end_election(shard)

    def _end_election(self, shard: int) -> None:
        """Drop the state of a shard's election. The caller holds `_changed`."""
        self._elections.discard(shard)
        self._restores.pop(shard, None)
        self._lost_processes.pop(shard, None)

    def _attempt_election(self, shard: int, avoid: str | None, deadline: RetryDeadline) -> bool:
        """Try once to elect a leader. Return False if the election must be retried."""
        job = self._job
        with self._changed:
            self._changed.wait_for(
                lambda: not self._suspend_count or job.lifecycle.stopped.is_set()
            )
            may_keep = shard not in self._must_reload
            self._must_reload.discard(shard)
            # Resharding may have removed the shard.
            if job.lifecycle.stopped.is_set() or shard >= job.shard_count:
                return True
            self._busy_count += 1

        try:
            self._elect_and_activate(shard, avoid, may_keep=may_keep)
        except Exception as error:  # noqa: BLE001  # reported, and retried until the deadline
            if job.lifecycle.stop_if_replaced(error):
                return True
            if not may_keep or isinstance(error, _UnusableStateError):
                with self._changed:
                    self._must_reload.add(shard)
            self._record_failed_attempt(shard, error, deadline)
            return False
        else:
            self.errors.pop(shard, None)
            self.failures.pop(shard, None)
            return True
        finally:
            with self._changed:
                self._busy_count -= 1
                self._changed.notify_all()

    def _elect_and_activate(self, shard: int, avoid: str | None, *, may_keep: bool) -> None:
        """Elect and activate a leader for a shard.

        1. Remove the previous leader from the routing table.
        2. Choose among the responsive processes.
        3. Restore the shard in the chosen process, if its state is unusable.
        4. Get a new generation (fencing token), even for a current leader. Replicas may have seen a later
           one.
        5. Tell the process to lead, numbering its sync epochs above all earlier ones.
        6. Add the leader to the routing table, which makes the standbys follow it.

        After a crash, the process is chosen or restored again, or adopted if step 5 was done. Raises
        ShardUnavailableError, StoreError, SpecError, TableFullError, FencedError, StaleTermError.
        """
        job = self._job
        before = job.leaders.leader_of(shard)
        crash_point("election.remove_leader")
        job.leaders.remove_leader(shard)

        crash_point("election.choose")
        choice = self._elect(shard, may_keep=may_keep, avoid=avoid)
        instance = choice.candidate.instance

        if choice.how == "restore":
            if before is not None and before.is_up:
                _step_down(before, job.term)
            crash_point("election.restore")
            self._restore_elected(shard, choice.candidate)

        crash_point("election.next_generation")
        generation = job.store.next_generation()
        crash_point("election.lead")
        try:
            status = instance.port.lead(job.term, generation, epoch=job.epochs.newest)
        except SpecError as error:
            raise _UnusableStateError(str(error)) from error
        # The command of a failed rollback may have arrived late.
        if has_uncommitted_rollback(status, self.saved_cursor(shard)):
            raise _UnusableStateError(
                f"{instance.name} cannot become the shard's leader: it has applied a rollback that was "
                "never committed"
            )

        job.prepare_leader(instance.port)
        leader = Leader(shard, status.address, generation)
        crash_point("election.route")
        job.leaders.put(shard, ShardLeader(leader, instance, status.process))
        job.fleet.request_heartbeat()

        is_first = shard not in self.sources
        self.sources[shard] = "store" if choice.how == "restore" else "standby"
        # Do not log the first election of a job.
        if choice.how != "adopt" and not is_first:
            how = "its standby" if choice.how == "promote" else "from the store"
            job.notify(
                f"shard {shard} is led by {instance.name} on {status.node}, {how}, generation {generation}"
            )
        job.lifecycle.woken.set()

    def _restore_elected(self, shard: int, candidate: Candidate) -> None:
        """Restore a shard into the elected process, and record the attempt."""
        job = self._job
        instance = candidate.instance
        earlier = self._restores.get(shard, _Restores(instance, attempts=0))
        self._restores[shard] = _Restores(instance, earlier.attempts + 1)
        try:
            self.restore(
                instance, job.layout.specs[shard], job.shard_count, job.store.latest_manifest()
            )
        except ShardUnavailableError:
            self._lost_processes.setdefault(shard, set()).add(candidate.status.process)
            raise

    def _elect(self, shard: int, *, may_keep: bool, avoid: str | None) -> Election:
        job = self._job
        saved = self.saved_cursor(shard)
        candidates = self.candidates(shard, avoid)
        choice = elect_leader(
            candidates,
            shard,
            job.shard_count,
            saved,
            may_keep=may_keep,
            avoid=avoid,
            leaving=self.leaving,
        )
        if choice is None:
            for instance in job.fleet.instances(shard):
                rejection = job.compatibility.rejection_reason(instance.name)
                if rejection is not None:
                    raise rejection
            raise ShardUnavailableError(
                f"shard {shard}", "no process is running that could become the shard's leader"
            )
        return choice

    def saved_cursor(self, shard: int) -> Cursor:
        return self._job.store.saved_cursor(shard)

    def _record_failed_attempt(
        self, shard: int, raised: Exception, deadline: RetryDeadline
    ) -> None:
        """Log a new error, and record that the election has failed if its deadline has passed."""
        job = self._job
        if isinstance(raised, TrilithError):
            error = raised
        else:
            error = RunError(f"electing a leader failed with {type(raised).__name__}: {raised}")
        is_new = str(error) != str(self.errors.get(shard))
        if is_new and error is not raised:
            logger.error("the election of shard %d failed", shard, exc_info=raised)

        failure = self._failure_after(shard, error, deadline)
        if failure is not None:
            if shard not in self.failures:
                job.notify(f"shard {shard} gets no leader, so training has stopped: {failure}")
            self.failures[shard] = failure
        # Do not log that a process is still starting.
        elif is_new and not isinstance(error, ShardUnavailableError):
            job.notify(f"shard {shard} has no leader yet: {error}")
        self.errors[shard] = error
        job.leaders.notify()

    def _failure_after(
        self, shard: int, error: TrilithError, deadline: RetryDeadline
    ) -> TrilithError | None:
        """Return the error with which the election fails after this attempt, or None if it continues."""
        if len(self._lost_processes.get(shard, ())) >= _MOST_LOST_PROCESSES:
            return RunError(
                f"{_MOST_LOST_PROCESSES} processes were lost while they loaded shard {shard}; check their "
                "logs, and give the shard more memory or use more shards"
            )
        return error if deadline.has_passed(error) else None

    def _is_store_down(self) -> bool:
        """Return whether the store also fails for the coordinator, and not only for one shard's files."""
        try:
            self._job.store.renew_lease()
        except PsError:
            return True
        return False


def _step_down(leader: ShardLeader, term: int) -> None:
    try:
        leader.instance.port.step_down(term)
    except ShardUnavailableError:
        return  # its further updates are discarded, and the new leader trains them again
