"""The lifecycle of a local `trilith serve` process: wait for the store, train and serve, then drain."""

from __future__ import annotations

import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.priority import renice_process_below_serving
from trilith.base.rpc.tracing import start_tracing
from trilith.base.units import AddressMessage, RoutineMessage
from trilith.cli.reporter import open_reporter
from trilith.cli.run_setup import (
    StartStoppedError,
    compile_kernels,
    create_local_run,
    drain_time_s,
    exit_if_starting,
    start_run,
)
from trilith.cli.signals import StopOnSignal
from trilith.cluster.fleet.job_ports import claim_shared_ports
from trilith.cluster.fleet.job_processes import stop_replicas
from trilith.cluster.fleet.local.waiting import WaitingProcess
from trilith.ingest.errors import SourceError, UnusableDataError
from trilith.job.changes.review import Use
from trilith.serving.multiprocess.child import ServingProcessSpec
from trilith.serving.multiprocess.early_fork import warm_up_fork_servers
from trilith.serving.replica.row_store import make_store_factories

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.cli.reporter import Reporter
    from trilith.cluster.fleet.local.run import LocalRun
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec
    from trilith.serving.replica_process import ReplicaProcess


def serve_locally(plan: Plan, resume: ResumeSpec, *, wait: bool, plain: bool, quiet: bool) -> None:
    """Train and serve until a signal arrives. With `wait`, first wait for the store's current job to exit."""
    drain_s = drain_time_s(plan) if wait else 0.0
    with (
        StopOnSignal(reloads=True) as signals,
        exit_if_starting(plan.name, signals, is_done=True, drain_s=drain_s),
        open_reporter(plan.name, plain=plain, quiet=quiet) as reporter,
        ExitStack() as stack,
    ):
        if plan.serve.in_child:
            _warm_up_fork_server(plan)

        run: LocalRun | None
        if not wait:
            run = create_local_run(plan, reporter, resume, serve=True, stop=signals.stop)
        else:
            claim_shared_ports(plan, stack)
            plan = replace(plan, serve=replace(plan.serve, shares_port=True))
            start_tracing(plan.tracing, plan.name)
            waiting = WaitingProcess(plan, SystemClock(), reporter.notify, Use.of_training(resume))
            stack.enter_context(waiting)
            stack.enter_context(_drain_if_start_stops(plan, waiting, signals, reporter))
            compile_kernels(plan, reporter, stop=signals.stop)

            # wait() returns the run that take_over() has created, or None if a signal came first.
            take_over = partial(
                create_local_run, plan, reporter, resume, serve=True, waiting=waiting
            )
            report = partial(
                _report_addresses, plan, waiting.replicas, reporter, ", from its checkpoints"
            )
            run = waiting.wait(take_over, signals.stop, report)
            if run is None:
                _drain_waiting(plan, waiting, signals, reporter)
                return

        with start_run(run, reporter, signals):
            _report_addresses(plan, run.fleet.replica_processes, reporter)
            if all(replica.uses_child_processes for replica in run.fleet.replica_processes):
                renice_process_below_serving()
            _train(run, signals, reporter)


@contextmanager
def _drain_if_start_stops(
    plan: Plan, waiting: WaitingProcess, signals: StopOnSignal, reporter: Reporter
) -> Iterator[None]:
    """Drain the servers of a process that gets a signal while it takes over, because they already have clients."""
    try:
        yield
    except StartStoppedError:
        _drain_waiting(plan, waiting, signals, reporter)
        raise


def _drain_waiting(
    plan: Plan, waiting: WaitingProcess, signals: StopOnSignal, reporter: Reporter
) -> None:
    _report_stopped(signals, reporter)
    stop_replicas(waiting.replicas, signals.shutdown_delay_s(plan.serve.notice_s))


def _warm_up_fork_server(plan: Plan) -> None:
    """Let the fork server of the serving process load the model's kernels in the background."""
    features = plan.examples.features
    tables = make_store_factories(plan.shards)
    warm_up_fork_servers(
        ServingProcessSpec(
            features,
            plan.make_model,
            name=plan.name,
            model=plan.name,
            tables=tables,
            config=plan.serve,
            impressions=None,
            orphaned_s=None,
        )
    )


def _train(run: LocalRun, signals: StopOnSignal, reporter: Reporter) -> None:
    """Train until a signal has arrived and the servers have finished their requests.

    If the source fails, keep serving until then, and raise the error afterward. Unusable data is treated the same
    way, unless the model is new.
    """
    drained = threading.Event()

    def drain_on_stop() -> None:
        try:
            signals.stop.wait()
            _report_stopped(signals, reporter)
            run.stop_serving(signals.shutdown_delay_s(run.coordinator.plan.serve.notice_s))
        finally:
            drained.set()

    drain_thread = threading.Thread(target=drain_on_stop, name="leave", daemon=True)
    drain_thread.start()
    try:
        run.run(drained, hold=True)
    except (SourceError, UnusableDataError) as error:
        # Bad data must not take down a previously trained model that users depend on.
        if isinstance(error, UnusableDataError) and not run.progress().examples_before:
            raise
        reporter.notify(f"{error}; still serving the model trained so far")
        run.serve_until_stopped(drained)
        raise
    finally:
        signals.stop.set()
        drain_thread.join()


def _report_addresses(
    plan: Plan, replicas: Sequence[ReplicaProcess], reporter: Reporter, suffix: str = ""
) -> None:
    if urls := [replica.http_url for replica in replicas if replica.http_url]:
        reporter.notify(AddressMessage(f"serving HTTP at {', '.join(urls)}"))
    addresses = ", ".join(replica.address for replica in replicas)
    reporter.notify(AddressMessage(f"serving {plan.name} on {addresses}{suffix}; Ctrl-C stops"))


def _report_stopped(signals: StopOnSignal, reporter: Reporter) -> None:
    cause = f" by {signals.signal_name}" if signals.signal_name else ""
    reporter.notify(RoutineMessage(f"stopped{cause}: finishing the requests in flight"))
