"""The commands on a Ray cluster: what --cluster stands for, in train and in serve."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.base.units import Routine

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    from trilith.cli.report_file import ReportFile
    from trilith.cli.reporter import Reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.ray.cluster_run import ClusterRun
    from trilith.cluster.fleet.ray.report import JobResult
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec

_PANEL = "On a Ray cluster"

Address = Annotated[
    str | None,
    typer.Option(
        "--cluster",
        metavar="ADDRESS",
        help="Run on the Ray cluster there: auto (this machine's), HOST:PORT, ray://HOST:PORT.",
        show_default=False,
        rich_help_panel=_PANEL,
    ),
]
Shards = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="Shards that the rows are spread over. Default: as the job file says.",
        show_default=False,
        rich_help_panel=_PANEL,
    ),
]
Standbys = Annotated[
    int | None,
    typer.Option(
        min=0,
        help="Hot copies of each shard. Default: as the job file says.",
        show_default=False,
        rich_help_panel=_PANEL,
    ),
]
Workers = Annotated[
    int | None,
    typer.Option(
        min=1,
        help="Processes that learn. Default: as the job file says.",
        show_default=False,
        rich_help_panel=_PANEL,
    ),
]
Replicas = Annotated[
    int | None,
    typer.Option(
        min=0,
        help="Servers of predictions. Default: as the job file says.",
        show_default=False,
        rich_help_panel=_PANEL,
    ),
]
ShowLogs = Annotated[
    bool,
    typer.Option(
        "--show-logs", help="Print what the job's processes print.", rich_help_panel=_PANEL
    ),
]
Replace = Annotated[
    bool,
    typer.Option(
        "--replace",
        help="Where the job runs there already, take its place: its replicas answer until the new ones do.",
        rich_help_panel=_PANEL,
    ),
]


def shipped(
    job_file: Path,
    numbers: Mapping[str, int | None],
    *,
    store: str | None,
    init_from: str | None = None,
    max_examples: int | None = None,
    serve: bool = False,
    keep_going: bool = False,
) -> JobText:
    """The job, ready to be sent. numbers: of processes, by the name of their option.

    Raises JobFileError for what cannot run on a cluster.
    """
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.resolve_runtime import Spread

    return JobText.read(
        job_file,
        spread=Spread(**numbers),
        store=store,
        init_from=init_from,
        max_examples=max_examples,
        serve=serve,
        keep_going=keep_going,
    )


def refuse_numbers(**numbers: object) -> None:
    """Options that mean nothing in one process. Raises typer.BadParameter."""
    given = [f"--{name.replace('_', '-')}" for name, value in numbers.items() if value]
    if given:
        raise typer.BadParameter(
            f"{', '.join(given)} is for a cluster; add --cluster auto, or say it in the job file"
        )


def train_there(
    job: JobText,
    address: str,
    wanted: ResumeSpec,
    *,
    json_file: Path | None,
    report: ReportFile,
    digest: bool,
    plain: bool,
    quiet: bool,
    show_logs: bool,
) -> int:
    """Learn to the end of the stream, or to a signal; the exit code. Raises what running() does."""
    from trilith.cli.outcome import outcome as found_of
    from trilith.cli.outcome import show_outcome
    from trilith.worker.metrics.heads import new_metrics

    plan = job.plan(source=False)
    with _running(job, address, wanted, plain=plain, quiet=quiet, show_logs=show_logs) as (
        run,
        reporter,
        signals,
    ):

        def tell(progress: RunProgress) -> None:
            reporter.progress(progress)
            report.note(progress)

        glance = run.follow(signals.stop, tell)
        if _detach_on_hangup(run, signals, plan):
            return signals.exit_code
        if not run.has_begun:
            reporter.say(Routine(f"stopped by {signals.cause}, before it learned anything"))
            return signals.exit_code
        failure = None if glance is None else glance.failure
        if signals.stop.is_set():
            reporter.say(
                Routine(f"stopped by {signals.cause}: finishing what is under way, and saving it")
            )
        outcome = run.finish(digest=digest)
    metrics = new_metrics(plan.train.metrics)
    metrics.restore(outcome.metrics)
    found = found_of(plan.name, outcome.progress, metrics, outcome.digest)
    show_outcome(found, json_file)
    report.write(plan, outcome.progress, metrics, found)
    _raise(failure, outcome)
    return signals.exit_code


def serve_there(
    job: JobText,
    address: str,
    wanted: ResumeSpec,
    *,
    replace: bool,
    plain: bool,
    quiet: bool,
    show_logs: bool,
) -> None:
    """Learn and serve until a signal, or until another command takes the job over. Raises what running() does."""
    from trilith.cluster.errors import ReplacedError

    plan, shown = job.plan(source=False), {"plain": plain, "quiet": quiet, "show_logs": show_logs}
    with (
        _outlasting_hangups(),
        _running(job, address, wanted, serves=True, replace=replace, **shown) as (
            run,
            reporter,
            signals,
        ),
    ):
        _say_reach(plan, reporter)
        try:
            glance = run.follow(signals.stop, reporter.progress, hold=True)
            if _detach_on_hangup(run, signals, plan):
                return
            if not run.has_begun:
                reporter.say(Routine(f"stopped by {signals.cause}, before it learned anything"))
                return
            if glance is None or glance.result is None or not glance.result.is_handed_over:
                cause = f" by {signals.cause}" if signals.cause else ""
                reporter.say(Routine(f"stopped{cause}: finishing the calls under way, and saving"))
            outcome = run.finish()
        except ReplacedError as error:
            reporter.say(str(error))
            return
    _raise(None if glance is None else glance.failure, outcome)


def _detach_on_hangup(run: ClusterRun, signals: StopOnSignal, plan: Plan) -> bool:
    """Leave a job with replicas running if the terminal has gone: a dropped SSH session is no order to stop."""
    if signals.signal != signal.SIGHUP or not plan.cluster.replicas:
        return False
    run.detach()
    return True


@contextmanager
def _outlasting_hangups() -> Iterator[None]:
    """SIGHUP does nothing while the job starts, before StopOnSignal hears it."""
    before = signal.getsignal(signal.SIGHUP)
    if before == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, before)


@contextmanager
def _running(
    job: JobText,
    address: str,
    wanted: ResumeSpec,
    *,
    plain: bool,
    quiet: bool,
    show_logs: bool,
    serves: bool = False,
    replace: bool = False,
) -> Iterator[tuple[ClusterRun, Reporter, StopOnSignal]]:
    """The job on its cluster, who tells of it, and who hears signals."""
    from trilith.cli.reporter import reporting
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.ray.launch import running

    with (
        reporting(job.name, plain=plain, quiet=quiet) as reporter,
        running(
            job,
            address,
            wanted=wanted,
            say=reporter.say,
            step=reporter.step,
            show_logs=show_logs,
            replace=replace,
        ) as run,
        # Ray sets a handler of its own when it connects.
        StopOnSignal(reloads=serves) as signals,
    ):
        yield run, reporter, signals


def _say_reach(plan: Plan, reporter: Reporter) -> None:
    from trilith.base.rpc.addresses import is_loopback

    if plan.serve.replicas and is_loopback(plan.serve.host):
        reporter.say(
            Routine(
                "replicas listen on 127.0.0.1, where only their own machines reach them; set "
                "serve.listen: 0.0.0.0:8500 and serve.tokens to let others in"
            )
        )


def _raise(failure: Exception | None, outcome: JobResult) -> None:
    from trilith.cluster.errors import UnsavedError

    if failure is not None:
        raise failure
    if outcome.unsaved is not None:
        raise UnsavedError(outcome.unsaved)
