"""The frame of a run that commands share: a plan, kernels compiled, a reporter, a way to stop."""

from __future__ import annotations

import os
import sys
import threading
from concurrent.futures import Future, wait
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from trilith.cli.reporter import Reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.lobby import Lobby
    from trilith.cluster.fleet.local.run import LocalRun
    from trilith.cluster.fleet.local.waiting import WaitingProcess
    from trilith.cluster.progress import RunProgress
    from trilith.job import Job
    from trilith.job.plan import Plan
    from trilith.job.warmup import Duty
    from trilith.ps.store.resume import ResumeSpec

# A compilation is left so long after a signal; kernels that are only loaded may be there by then.
_LOOK_S = 0.1


def planned(
    job: Path | Job,
    *,
    max_examples: int | None = None,
    store: str | None = None,
    init_from: str | None = None,
    keep_going: bool = False,
    follow: bool = False,
) -> Plan:
    """The plan of a job, or of its file. store, init_from: URLs instead of the job's. keep_going: any share may be unusable.
    follow: go on as records are added to the source, where the job leaves that open.

    Raises JobFileError, SourceError.
    """
    from trilith.job import Job, load_job, resolve
    from trilith.job.plan import with_options

    job = job if isinstance(job, Job) else load_job(job)
    plan = resolve(job, store=store, init_from=init_from, follow=follow)
    return with_options(plan, max_examples=max_examples, keep_going=keep_going)


@contextmanager
def served_job(
    job_file: Path, *, http: str | None, replicas: int | None = None, shares_ports: bool = False
) -> Iterator[tuple[Job, Lobby]]:
    """A job file that this process is about to serve, and its ports, which answer health checks.

    Call it before anything runs here: see serving.multiprocess.early_fork. http: in place of serve.http. replicas: None: as many as the file
    says. Raises JobFileError.
    """
    from trilith.cluster.fleet.lobby import Lobby
    from trilith.job.document import read_document

    document = read_document(job_file, os.environ)
    if http is not None:
        document = document.changed(("serve", "http"), http)
    # A process with threads cannot fork: it opens its ports once it has.
    forks = document.at(("serve", "processes")) not in (None, 1)
    with Lobby() as lobby:
        if not forks:
            lobby.open(document, replicas, shares_ports=shares_ports)
        from trilith.job.job_file import checked_job

        job = checked_job(document, os.environ)
        if forks:
            from trilith.serving.multiprocess.early_fork import fork_early

            for _ in range(job.settings.serve.replicas if replicas is None else max(1, replicas)):
                fork_early()
            lobby.open(document, replicas, shares_ports=shares_ports)
        yield job, lobby


def go_on_from(plan: Plan, epoch: int | None, reset: Sequence[str] | None) -> ResumeSpec:
    """What the run is to go on from. Raises NoStoreError where it could not."""
    from trilith.base.errors import NoStoreError

    if plan.store is None and (epoch is not None or reset):
        raise NoStoreError("going on from a checkpoint")
    from trilith.ps.store.resume import ResumeSpec

    return ResumeSpec(epoch, tuple(reset or ()))


def compile_kernels(
    plan: Plan, reporter: Reporter, duty: Duty = "everything", stop: threading.Event | None = None
) -> None:
    """Compile before anything is timed or served; says so, since it takes a while the first time. Raises as unless_stopped does."""
    from trilith.base.jit.kernel_folder import is_named
    from trilith.job.warmup import warm_up

    def say(step: str) -> None:
        reporter.step(step if is_named() else f"{step} (the first time it takes up to a minute)")

    unless_stopped(lambda: warm_up(plan, say, duty), stop)


def unless_stopped(compile_all: Callable[[], object], stop: threading.Event | None) -> None:
    """Compile, in a thread that is left behind once stop is set: nothing interrupts the compiler.

    Raises what compiling does, and CompilingStoppedError: see ending_at_once.
    """
    if stop is None:
        compile_all()
        return
    done: Future[object] = Future()

    def run() -> None:
        try:
            done.set_result(compile_all())
        except BaseException as error:  # noqa: BLE001  # raised to whoever waits
            done.set_exception(error)

    threading.Thread(target=run, name="compile", daemon=True).start()
    while wait([done], _LOOK_S).not_done:
        if stop.is_set():
            raise CompilingStoppedError
    done.result()


class CompilingStoppedError(Exception):
    """A signal came while kernels were compiled."""


@contextmanager
def ending_at_once(name: str, signals: StopOnSignal, *, is_done: bool) -> Iterator[None]:
    """End the process where a compilation was left behind, once all within has ended in order. is_done: with exit code 0.

    An interpreter that ends the usual way would take LLVM from under that thread.
    """
    try:
        yield
    except CompilingStoppedError:
        sys.stderr.write(f"{name}: stopped by {signals.cause} while it compiled\n")
        sys.stderr.flush()
        os._exit(0 if is_done else signals.exit_code)


def local_run(
    plan: Plan,
    reporter: Reporter,
    wanted: ResumeSpec,
    *,
    serve: bool,
    stop: threading.Event | None = None,
    on_progress: Callable[[RunProgress], None] | None = None,
    lobby: Lobby | None = None,
    waiting: WaitingProcess | None = None,
) -> LocalRun:
    """A run that has the store: what it goes on from is checked, then kernels compiled, unless it has waited.

    on_progress: told how it goes, as the reporter is. Raises what LocalRun and compile_kernels() raise.
    """
    from trilith.base.clock import SystemClock
    from trilith.base.redaction import printable_url
    from trilith.cluster.fleet.local.run import LocalRun

    def tell(progress: RunProgress) -> None:
        reporter.progress(progress)
        if on_progress is not None:
            on_progress(progress)

    if plan.store is not None and waiting is None:
        reporter.step(f"opening {printable_url(plan.store.url)}")
    duty: Duty = "everything" if serve else "training"
    return LocalRun(
        plan,
        clock=SystemClock(),
        serve=serve,
        on_progress=tell,
        go_on_from=wanted,
        say=reporter.say,
        prepare=None if waiting else lambda: compile_kernels(plan, reporter, duty, stop),
        lobby=lobby,
        waiting=waiting,
    )


@contextmanager
def started(run: LocalRun, reporter: Reporter) -> Iterator[LocalRun]:
    """The run, once it listens and has said where; closed at the end. Raises what its start_servers() does."""
    from trilith.base.units import Routine

    with run:
        run.start_servers()
        told = str if run.fleet.replicas else Routine
        if run.admin_address is not None:
            reporter.say(told(f"ps-admin reaches this job at {run.admin_address}"))
        if run.page_url is not None:
            reporter.say(told(f"see how it stands: {run.page_url}"))
        if run.events_address is not None:
            reporter.say(f"taking events on {run.events_address}")
        yield run
