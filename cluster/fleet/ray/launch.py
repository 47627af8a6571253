"""Start, attach to, replace or stop a job on a Ray cluster.

A *run* is one launch of a job. Its number is 0, unless it replaces another run. It then has a higher number than all of
the job's actors, so that its own actors can start beside them under other names.

Modules that import Ray are imported inside the functions, because Ray may be missing, and a private cluster must set
its environment variables first.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.errors import ShardUnavailableError
from trilith.cluster.errors import (
    JobNotRunningError,
    JobRunningError,
    NotReplacedError,
    RunError,
)
from trilith.cluster.fleet.ray.connect import LOCAL, connect_to_cluster, start_if_local
from trilith.cluster.fleet.ray.head import monitor_head_node

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from typing import Any

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.cluster_run import ClusterRun
    from trilith.cluster.fleet.ray.report import JobResult
    from trilith.cluster.fleet.ray.run_start import RunStarter
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.plan import JobConfig
    from trilith.ps.store.resume import ResumeSpec

_CALL_TIMEOUT_S = 10.0
# How long to wait for Ray to restart a lost coordinator.
_RESTART_S = 60.0


@contextmanager
def launch_job(
    job: JobText,
    address: str,
    *,
    wanted: ResumeSpec,
    notify: Callable[[str], None],
    step: Callable[[str], None],
    show_logs: bool = False,
    replace: bool = False,
) -> Iterator[ClusterRun]:
    """Run a job on a cluster, and remove its remaining actors on exit unless another command does.

    1. Connect. The address `local` starts a private cluster, which ends with this process.
    2. With `replace`, replace whatever exists of the job.
    3. Otherwise, attach if the identical job is already running. Replace it if its streams have moved to another machine.
    4. Otherwise, check every machine, reserve resources and start the job.

    wanted: How to resume from the store. notify: Receives messages for the user. step: Receives each startup step.

    A failed step stops the processes that this call started. For errors in the block, see
    ClusterRun.clean_up_after_error. If this process is killed, the job keeps running. Raises ClusterUnreachableError,
    JobRunningError, NotReplacedError, UnfitNodesError, ClusterTooSmallError, StoreError.
    """
    clock = SystemClock()
    with (
        start_if_local(address, step) as reachable,
        connect_to_cluster(reachable, show_logs=show_logs) as head,  # 1
        monitor_head_node(head, notify, clock),
    ):
        from trilith.cluster.fleet.ray.actors import actor_names

        launch = _JobLauncher(job, wanted, notify, step, clock)
        if replace and actor_names(job.name):
            run = launch.replace()  # 2
        else:
            run = launch.attach() or launch.start()  # 3, 4

        if address == LOCAL:
            yield run  # the job's processes end with the cluster
            return
        try:
            yield run
        except BaseException as error:
            run.clean_up_after_error(error)
            raise
        run.clean_up()


@contextmanager
def job_stopper(name: str, address: str) -> Iterator[Callable[[], JobResult | None]]:
    """Yield a function that stops a job gracefully, and kill whatever is left of the job on exit.

    The function returns None if the job has no coordinator. Raises ClusterUnreachableError,
    JobNotRunningError, UnsavedError, or RunError if the job's release is too old.
    """
    clock = SystemClock()
    with connect_to_cluster(address):
        from trilith.cluster.fleet.ray.actors import actor_names, find_coordinator
        from trilith.cluster.fleet.ray.calls import call_actor
        from trilith.cluster.fleet.ray.cluster_run import ClusterRun
        from trilith.cluster.fleet.ray.placement import job_groups

        handle = find_coordinator(name)
        if handle is None and not actor_names(name) and not job_groups(name):
            raise JobNotRunningError(name)

        def stop_gracefully() -> JobResult | None:
            if handle is None:
                return None
            job: Any = call_actor("the coordinator", handle, "job", _CALL_TIMEOUT_S)
            run = ClusterRun(
                job,
                handle,
                run=0,
                attached=True,
                notify=_ignore_message,
                step=_ignore_message,
                clock=clock,
            )
            return run.finish()

        try:
            yield stop_gracefully
        finally:
            _clean_up_job(name, _ignore_message, clock)


@dataclass(frozen=True, slots=True)
class _JobLauncher:
    """Attaches to, starts or replaces a job on the connected Ray cluster."""

    job: JobText
    wanted: ResumeSpec
    notify: Callable[[str], None]
    step: Callable[[str], None]
    clock: Clock

    def attach(self) -> ClusterRun | None:
        """Attach to the running job, or replace it if its event streams have moved to another machine.

        Return None if the caller must start the job: it has no coordinator, it has ended or been handed over, or its
        streams have moved and it cannot be replaced. Raises JobRunningError if the job has other settings, is being
        replaced, or does not respond.
        """
        from trilith.cluster.fleet.ray.actors import find_coordinator, kill_actor, member_actors
        from trilith.cluster.fleet.ray.calls import call_actor, wait_for_result
        from trilith.cluster.fleet.ray.replacing import is_being_replaced

        name = self.job.name
        if is_being_replaced(name):
            raise JobRunningError(name, "another command is replacing it")
        handle = find_coordinator(name)
        if handle is None:
            return None

        def call_coordinator(method: str) -> Any:
            return call_actor("the coordinator", handle, method, _CALL_TIMEOUT_S)

        plan = self.job.config()
        place = None
        try:
            if plan.needs_ingest_process:
                # Ray may still be restarting the coordinator, if it was lost together with the events service. With
                # -1, Ray retries the call without limit.
                call = handle.events_place.options(max_task_retries=-1).remote()
                place = wait_for_result("the coordinator", "events_place", call, _RESTART_S)
            phase = call_coordinator("phase")
            if phase == "handed over":
                return None  # the command that was replacing the job has been killed
            if phase == "ended":
                self._wait_until_stopped(handle)
                return None
            difference = call_coordinator("job").difference(self.job)
            run = call_coordinator("run")
        except ShardUnavailableError as error:
            if find_coordinator(name) is None:
                return None  # the run had ended, and has just been removed
            raise JobRunningError(
                name, f"its coordinator does not respond ({error.why})"
            ) from error

        has_start_options = self.wanted.epoch is not None or self.wanted.reset
        if difference is None and has_start_options:
            difference = "--from and --reset apply only when a job starts"
        if difference is not None:
            raise JobRunningError(name, difference)

        if place is not None and place.has_moved(plan):
            self.notify(f"the streams have moved from {place.machine}, so {name} restarts")
            for actor, parsed in member_actors(name).items():
                if parsed.member in (
                    "coordinator",
                    "events",
                ):  # they may be waiting for that machine
                    kill_actor(actor)
            with suppress(NotReplacedError):  # then the replicas must restart too
                return self.replace()
            return None

        self.notify(f"{name} is already running on this cluster; attached to it")
        return self._make_run_handle(handle, run, attached=True)

    def _wait_until_stopped(self, coordinator: Any) -> None:
        """Wait until a run that is stopping has saved its last checkpoint. Raises ShardUnavailableError."""
        from trilith.cluster.fleet.ray.calls import call_actor
        from trilith.cluster.fleet.ray.cluster_run import FINISH_S

        self.step("waiting for the previous run to stop")
        call_actor("the coordinator", coordinator, "stay", FINISH_S)

    def start(self) -> ClusterRun:
        """Start a job.

        1. Remove the leftovers of a killed driver or a failed run.
        2. Check that every machine can run the job.
        3. Start the job's processes.
        """
        plan = self.job.config()
        _clean_up_job(plan.name, self.notify, self.clock)  # 1
        with self._inspect_cluster(plan).announced(is_deploy=False) as starter:  # 2
            coordinator = starter.start_first_run()  # 3
        return self._make_run_handle(coordinator, 0, attached=False)

    def replace(self) -> ClusterRun:
        """Replace a job with zero serving downtime.

        1. Check every machine, and that the job is compatible with its source, its store and the cluster.
        2. Start the new run. Its coordinator stops the old run once the new processes have loaded, and the old replicas
           once its own replicas serve.

        If this process is killed at any step, the job keeps serving, and the command can be repeated.
        """
        from trilith.cluster.fleet.ray.actors import member_actors
        from trilith.cluster.fleet.ray.replacing import (
            check_replaceable,
            replacement_lock,
            settle_earlier_deploy,
        )

        plan = self.job.config()
        with ExitStack() as stack:
            try:
                stack.enter_context(replacement_lock(plan.name))
                settle_earlier_deploy(plan, self.step, self.clock)
                starter = self._inspect_cluster(plan)  # 1
                self.step("checking the job against its source, its store and the cluster")
                check = check_replaceable(self.job, plan, self.wanted, starter.events, self.notify)
            except BaseException:
                self.notify(f"no process of {plan.name} was stopped")
                raise

            run = 1 + max((actor.run for actor in member_actors(plan.name).values()), default=0)
            starter = stack.enter_context(starter.announced(is_deploy=True))
            coordinator = starter.start_replacing_run(run, check)  # 2
            return self._make_run_handle(coordinator, run, attached=False)

    def _inspect_cluster(self, plan: JobConfig) -> RunStarter:
        """Check the cluster's machines, and choose the location of the events service."""
        from trilith.cluster.fleet.ray.events_place import choose_events_location
        from trilith.cluster.fleet.ray.probe import check_nodes
        from trilith.cluster.fleet.ray.run_start import RunStarter

        if plan.store is None:
            raise RunError(
                "a job on a cluster needs a checkpoint store; add store: {url: ...} to the job file"
            )

        self.step("checking the code, Python version and store access of every machine")
        nodes = check_nodes(plan.store.url, self.clock, plan.cluster.start_timeout_s)
        events = None
        if plan.needs_ingest_process:
            self.step("looking for the machine that has the streams")
            events = choose_events_location(plan, plan.cluster.start_timeout_s)
        return RunStarter(
            self.job, plan, self.wanted, nodes, events, self.notify, self.step, self.clock
        )

    def _make_run_handle(self, coordinator: Any, run: int, *, attached: bool) -> ClusterRun:
        from trilith.cluster.fleet.ray.cluster_run import ClusterRun

        return ClusterRun(
            self.job,
            coordinator,
            run,
            attached=attached,
            notify=self.notify,
            step=self.step,
            clock=self.clock,
        )


def _clean_up_job(job: str, notify: Callable[[str], None], clock: Clock) -> None:
    """Remove everything left of a job, stopping serving replicas gracefully. Raises RunError if any remains."""
    from trilith.cluster.fleet.ray.actors import coordinator_runs, kill_actor
    from trilith.cluster.fleet.ray.ending import discard_run, kill_job_actors
    from trilith.cluster.fleet.ray.names import coordinator_name
    from trilith.cluster.fleet.ray.old_replicas import find_serving_replicas, retire_replicas

    runs = coordinator_runs(job)
    for run in runs[1:]:  # these are still loading
        discard_run(job, run, clock)
    if runs:
        kill_actor(coordinator_name(job, runs[0]))  # it would recreate the replicas
    serving = find_serving_replicas(job)
    if serving:
        notify(
            f"stopping {len(serving)} old replica(s); with --replace they would keep serving until "
            "the new ones are ready"
        )
        retire_replicas(serving)
    kill_job_actors(job, clock)


def _ignore_message(message: str) -> None:
    del message
