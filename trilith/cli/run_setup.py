"""Steps shared by commands that run a job: planning, compiling, starting and stopping."""

from __future__ import annotations

import os
import sys
from concurrent.futures import wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from trilith.base.background import run_in_background
from trilith.base.errors import NoStoreError, OperationCancelledError
from trilith.cli.exit_codes import Exit
from trilith.cli.signals import StopDeadline

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.cli.reporter import Reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.local.run import LocalRun
    from trilith.cluster.fleet.local.waiting import WaitingProcess
    from trilith.job import LoadedJob
    from trilith.job.plan import JobConfig, Plan
    from trilith.job.warmup import ProcessRole
    from trilith.ps.store.resume import ResumeSpec
    from trilith.worker.accounting.ledger import ScoreObserver
    from trilith.worker.metrics.progress import RunProgress

# The grace period for compilation after a signal. Cached kernels may finish loading within it.
_POLL_S = 0.1
# After a signal, a starting command gets this long to release its store. It has trained nothing that could be lost.
_START_STOP_S = 5.0
# After a signal, a running job gets this long without saving or loading anything. A call to a remote store times out
# after a minute, so the job can usually report the store's own error first.
_RUN_STOP_S = 75.0


def build_plan(
    job: Path | LoadedJob,
    *,
    max_examples: int | None = None,
    store: str | None = None,
    init_from: str | None = None,
    keep_going: bool = False,
    follow: bool = False,
) -> Plan:
    """Build a job's full configuration, with command-line overrides. Raises JobFileError or SourceError.

    keep_going: Tolerate any share of invalid records.
    follow: Wait for new records at the end of the source, unless the job file says otherwise.
    """
    from trilith.job import LoadedJob, load_job
    from trilith.job.plan import with_cli_overrides
    from trilith.job.planner import resolve_plan

    job = job if isinstance(job, LoadedJob) else load_job(job)
    plan = resolve_plan(job, store=store, init_from=init_from, follow=follow, only_trains=True)
    return with_cli_overrides(plan, max_examples=max_examples, keep_going=keep_going)


@contextmanager
def load_job_for_serving(
    job_file: Path,
    *,
    http: str | None,
    listen: str | None = None,
    replicas: int | None = None,
    shares_ports: bool = False,
    trains: bool = False,
) -> Iterator[LoadedJob]:
    """Load a job file, and answer health checks on the job's ports until the real servers start.

    Call this before starting any thread, because it may fork. `http`, `listen` and `replicas` override the job file.
    `trains` is True if this process will also train.
    """
    from trilith.base.system import has_memory_files
    from trilith.job.opening.runtime import resolve_serve_section
    from trilith.job.opening.serving import threaded_serving_reason
    from trilith.job.schema.compatibility import require_compatible
    from trilith.job.schema.document import read_document
    from trilith.job.schema.job_file import validate_job
    from trilith.serving.server.startup import serve_startup_health

    document = read_document(job_file, os.environ)
    if http is not None:
        document = document.with_value(("serve", "http"), http)
    if listen is not None:
        document = document.with_value(("serve", "listen"), listen)
    job = validate_job(document, os.environ)
    require_compatible(job.document)

    config = resolve_serve_section(job, replicas)
    if config.is_multiprocess and not has_memory_files():
        reason = "several serving processes need Linux's memory files; leave this key out"
        job.reject(("serve", "processes"), reason)

    with ExitStack() as stack:
        serves_from_child = trains and not threaded_serving_reason(job.settings)
        if config.is_multiprocess or serves_from_child:
            from trilith.serving.multiprocess.early_fork import (
                start_fork_server_early,
                stop_fork_servers,
            )

            stack.callback(stop_fork_servers)
            for _ in range(max(1, config.replicas)):
                start_fork_server_early()
        stack.enter_context(
            serve_startup_health(replace(config, shares_port=shares_ports).replica_configs)
        )
        yield job


def resume_spec(
    plan: Plan, epoch: int | None, reset: Sequence[str] | None, *, accepts_change: bool
) -> ResumeSpec:
    """Return the checkpoint to resume from and the weights to reset. Raises NoStoreError without a store."""
    if plan.store is None and (epoch is not None or reset):
        raise NoStoreError("resuming from a checkpoint")
    from trilith.ps.store.resume import ResumeSpec

    return ResumeSpec(epoch, tuple(reset or ()), accepts_change)


def compile_kernels(
    plan: Plan,
    reporter: Reporter,
    duty: ProcessRole = "everything",
    stop: threading.Event | None = None,
) -> None:
    """Load the job's numba kernels, and compile those that are not cached. Setting `stop` abandons this."""
    from trilith.job.warmup import warm_up

    reporter.show_step("preparing the model")
    run_unless_stopped(lambda: warm_up(plan, duty), stop)


def export_for_servers(plan: JobConfig, reporter: Reporter, stop: threading.Event) -> None:
    """Export a served module to ONNX now, so that its servers need not. Setting `stop` abandons this."""
    from trilith.model.pipeline import find_module_core

    if stop.is_set() or plan.store is None or not plan.serve.is_configured:
        return
    if core := find_module_core(plan.make_model()):
        reporter.show_step("preparing the model for servers")
        with suppress(StartStoppedError):
            run_unless_stopped(partial(core.export_for_servers, plan.store.url), stop)


def run_unless_stopped(compile_all: Callable[[], object], stop: threading.Event | None) -> None:
    """Run `compile_all` in a background thread, and wait until it finishes or `stop` is set.

    Raises the compilation's own error, or StartStoppedError if `stop` was set first.
    """
    if stop is None:
        compile_all()
        return
    done = run_in_background(compile_all, "compile")
    while wait([done], _POLL_S).not_done:
        if stop.is_set():
            raise StartStoppedError
    done.result()


class StartStoppedError(Exception):
    """A signal arrived while kernels were compiling or shards were loading."""


@contextmanager
def exit_if_starting(
    name: str, signals: StopOnSignal, *, is_done: bool, drain_s: float = 0.0
) -> Iterator[None]:
    """Exit the process without interpreter cleanup if a signal interrupts its start.

    A normal shutdown would wait for a shard to load, or unload LLVM while the compiler thread uses it. A step that
    cannot be interrupted is abandoned after a few seconds, until the caller replaces `signals.deadline`.

    is_done: Whether the exit code is 0.
    drain_s: The extra time for servers that already answer requests during the start.
    """

    def exit_now() -> NoReturn:
        message = f"{name}: stopped by {signals.signal_name} while starting"
        _exit_without_cleanup(message, 0 if is_done else signals.exit_code)

    signals.deadline = StopDeadline(_START_STOP_S + drain_s, exit_now)
    try:
        yield
    except StartStoppedError:
        exit_now()
    finally:
        signals.deadline = None


def drain_time_s(plan: JobConfig) -> float:
    """Return how long a job's servers may take to stop."""
    return plan.serve.notice_s + plan.serve.grace_s


def _run_deadline(run: LocalRun, signals: StopOnSignal) -> StopDeadline:
    """Return the deadline for stopping a running job, which extends while a checkpoint is written or loaded."""
    plan = run.coordinator.plan
    timeout_s = _RUN_STOP_S + (drain_time_s(plan) if run.fleet.replicas else 0.0)

    def exit_now() -> NoReturn:
        message = f"{plan.name}: stopped by force, because the job was stuck for {timeout_s:g} s after {signals.signal_name}"
        if plan.store is None:
            _exit_without_cleanup(message, signals.exit_code)
        advice = "check that its store responds. The next run resumes from the newest checkpoint"
        _exit_without_cleanup(f"{message}; {advice}", Exit.UNSAVED)

    return StopDeadline(timeout_s, exit_now, is_busy=lambda: run.is_saving_or_loading)


def _exit_without_cleanup(message: str, code: int) -> NoReturn:
    sys.stderr.write(f"{message}\n")
    sys.stderr.flush()
    os._exit(code)


def create_local_run(
    plan: Plan,
    reporter: Reporter,
    resume: ResumeSpec,
    *,
    serve: bool,
    stop: threading.Event | None = None,
    on_progress: Callable[[RunProgress], None] | None = None,
    on_scored: ScoreObserver | None = None,
    waiting: WaitingProcess | None = None,
) -> LocalRun:
    """Create a run in this process: open the checkpoint store, check the checkpoint and compile the kernels.

    Compiling is skipped if a standby process is passed as `waiting`. `on_progress` also receives progress.
    """
    from trilith.base.clock import SystemClock
    from trilith.base.redaction import redact_url
    from trilith.cluster.fleet.local.run import LocalRun

    def report_progress(progress: RunProgress) -> None:
        reporter.show_progress(progress)
        if on_progress is not None:
            on_progress(progress)

    if plan.store is not None and waiting is None:
        reporter.show_step(f"opening {redact_url(plan.store.url)}")
    duty: ProcessRole = "everything" if serve else "training"
    return LocalRun(
        plan,
        clock=SystemClock(),
        serve=serve,
        on_progress=report_progress,
        on_scored=on_scored,
        resume_from=resume,
        notify=reporter.notify,
        prepare=None if waiting else lambda: compile_kernels(plan, reporter, duty, stop),
        waiting=waiting,
    )


@contextmanager
def start_run(run: LocalRun, reporter: Reporter, signals: StopOnSignal) -> Iterator[LocalRun]:
    """Start the run's servers, print their addresses, and close the run on exit. Raises StartStoppedError."""
    from trilith.base.units import AddressMessage, RoutineMessage

    with run:
        try:
            run.start_servers(signals.stop)
        except OperationCancelledError as error:
            raise StartStoppedError from error
        signals.deadline = _run_deadline(run, signals)

        message_type = AddressMessage if run.fleet.replicas else RoutineMessage
        if run.admin_address is not None:
            reporter.notify(message_type(f"ps-admin reaches this job at {run.admin_address}"))
        if run.page_url is not None:
            reporter.notify(message_type(f"status page: {run.page_url}"))
        if run.events_address is not None:
            reporter.notify(AddressMessage(f"accepting events on {run.events_address}"))
        yield run
