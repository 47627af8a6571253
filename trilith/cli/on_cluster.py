"""The --cluster mode of `trilith train` and `trilith serve`, which runs a job on Ray."""

from __future__ import annotations

import signal
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from trilith.base.units import RoutineMessage

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.cli.report_file import ReportFile
    from trilith.cli.reporter import Reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.ray.cluster_run import ClusterRun
    from trilith.cluster.fleet.ray.report import JobResult
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.job.plan import JobConfig
    from trilith.worker.metrics.progress import RunProgress

_PANEL = "On a Ray cluster"

Address = Annotated[
    str | None,
    typer.Option(
        "--cluster",
        metavar="ADDRESS",
        help="Run on this Ray cluster: local (a private one for this command), auto (the running one), "
        "HOST:PORT or ray://HOST:PORT.",
        rich_help_panel=_PANEL,
    ),
]


def _count_option(what: str, *, least: int) -> Any:
    text = f"Number of {what}. Overrides the job file."
    return typer.Option(min=least, help=text, rich_help_panel=_PANEL)


Shards = Annotated[int | None, _count_option("parameter server shards", least=1)]
Standbys = Annotated[int | None, _count_option("hot standbys per shard", least=0)]
Workers = Annotated[int | None, _count_option("training processes", least=1)]
Replicas = Annotated[int | None, _count_option("prediction servers", least=0)]
ShowLogs = Annotated[
    bool,
    typer.Option(
        "--show-logs", help="Print the output of the job's processes.", rich_help_panel=_PANEL
    ),
]
Replace = Annotated[
    bool,
    typer.Option(
        "--replace",
        help="Replace the job if it is already running. Its old replicas serve until the new ones are "
        "ready.",
        rich_help_panel=_PANEL,
    ),
]
Detach = Annotated[
    bool,
    typer.Option(
        "--detach",
        help="Return once the job serves, and leave it running. Fail if it does not get there.",
        rich_help_panel=_PANEL,
    ),
]


class ClusterOptions(NamedTuple):
    """The options of `train` and `serve` that say where to run a job, how to resume it, and what to print."""

    address: str
    from_epoch: int | None = None
    reset: list[str] | None = None
    plain: bool = False
    quiet: bool = False
    show_logs: bool = False
    accepts_change: bool = False


def reject_cluster_options(**options: object) -> None:
    """Raise BadParameter if any of these options is set, for a command that runs without --cluster."""
    flags = [f"--{name.replace('_', '-')}" for name, value in options.items() if value]
    if flags:
        raise typer.BadParameter(
            f"{', '.join(flags)} can only be used on a cluster; add --cluster auto or local, or set it in the "
            "job file"
        )


def train_on_cluster(
    job: JobText,
    options: ClusterOptions,
    *,
    json_file: Path | None,
    report: ReportFile,
    digest: bool,
) -> int:
    """Train on a cluster until the stream ends or a signal arrives, and return the exit code."""
    from trilith.cli.outcome import show_run_results
    from trilith.cli.run_setup import export_for_servers
    from trilith.tools.report.outcome import run_results
    from trilith.worker.metrics.heads import new_metrics

    plan = job.config()
    with _open_cluster_run(job, options) as (run, reporter, signals):

        def report_progress(progress: RunProgress) -> None:
            reporter.show_progress(progress)
            report.record(progress)

        _warn_if_attached(run, reporter)
        # `poll` is the job's last status, if it has reported one.
        poll = run.monitor(signals.stop, report_progress)
        if _leave_without_finishing(run, signals, reporter, plan, options.address):
            return signals.exit_code

        failure = None if poll is None else poll.failure
        if signals.stop.is_set():
            reporter.notify(
                RoutineMessage(
                    f"stopped by {signals.signal_name}: finishing the batches in flight, and saving"
                )
            )
        outcome = run.finish(digest=digest)
        if failure is None:
            export_for_servers(plan, reporter, signals.stop)

    metrics = new_metrics(plan.train.metrics)
    metrics.restore(outcome.metrics)
    results = run_results(plan.name, outcome.progress, metrics, outcome.digest)
    show_run_results(results, json_file)
    report.write(plan, outcome.progress, metrics, results)
    _raise_if_failed(failure, outcome)
    return signals.exit_code


def serve_on_cluster(job: JobText, options: ClusterOptions, *, replace: bool) -> None:
    """Train and serve on a cluster until a signal arrives or another command replaces the job."""
    from trilith.cluster.errors import ReplacedError

    plan = job.config()
    with (
        # A private cluster must end with its terminal, because `trilith stop` cannot reach it.
        nullcontext() if options.address == "local" else _ignoring_sighup(),
        _open_cluster_run(job, options, serves=True, replace=replace) as (run, reporter, signals),
    ):
        _warn_if_attached(run, reporter)
        _warn_if_loopback(plan, reporter)
        try:
            poll = run.monitor(signals.stop, reporter.show_progress, hold=True)
            if _leave_without_finishing(run, signals, reporter, plan, options.address):
                return

            result = None if poll is None else poll.result
            is_handed_over = result is not None and result.is_handed_over
            if not is_handed_over:
                cause = f" by {signals.signal_name}" if signals.signal_name else ""
                reporter.notify(
                    RoutineMessage(f"stopped{cause}: finishing requests in flight, and saving")
                )
            outcome = run.finish()
        except ReplacedError as error:
            reporter.notify(str(error))
            return
    _raise_if_failed(None if poll is None else poll.failure, outcome)


def deploy_on_cluster(job: JobText, options: ClusterOptions, *, replace: bool) -> int:
    """Start, replace or attach to a job, leave it running once it serves, and return the exit code.

    A signal ends only the wait, so that canceling a pipeline does not stop the job.
    """
    plan = job.config()
    with (
        _ignoring_sighup(),
        _open_cluster_run(job, options, serves=True, replace=replace) as (run, reporter, signals),
    ):
        _warn_if_loopback(plan, reporter)
        timeout_s = plan.cluster.start_timeout_s
        if not run.wait_until_serving(signals.stop, reporter.show_progress, timeout_s):
            run.detach(
                f"stopped waiting after {signals.signal_name}; {job.name} keeps running, but may not "
                "serve yet. See ps-admin status, or end the job with trilith stop"
            )
            return signals.exit_code

        activity = "serving" if plan.cluster.replicas else "training"
        run.detach(
            RoutineMessage(f"{job.name} is {activity}, and keeps running until trilith stop")
        )
    return 0


def _leave_without_finishing(
    run: ClusterRun, signals: StopOnSignal, reporter: Reporter, plan: JobConfig, address: str
) -> bool:
    """Return whether the command should exit without finishing the job.

    SIGHUP leaves a job with replicas running, unless its cluster is private, so this detaches from it. A job that has
    not started training has nothing to finish, so this only reports the stop.
    """
    outlives_terminal = plan.cluster.replicas and address != "local"
    if signals.signal == signal.SIGHUP and outlives_terminal:
        run.detach()
        return True
    if not run.has_begun:
        reporter.notify(
            RoutineMessage(f"stopped by {signals.signal_name}, before training started")
        )
        return True
    return False


@contextmanager
def _ignoring_sighup() -> Iterator[None]:
    """Ignore SIGHUP while the job starts, so that a closed terminal does not interrupt the startup."""
    previous_handler = signal.getsignal(signal.SIGHUP)
    if previous_handler == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, previous_handler)


@contextmanager
def _open_cluster_run(
    job: JobText, options: ClusterOptions, *, serves: bool = False, replace: bool = False
) -> Iterator[tuple[ClusterRun, Reporter, StopOnSignal]]:
    """Run the job on its cluster, and yield the run, its reporter and the signal handler."""
    from trilith.cli.reporter import open_reporter
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.ray.launch import launch_job
    from trilith.ps.store.resume import ResumeSpec

    with (
        open_reporter(job.name, plain=options.plain, quiet=options.quiet) as reporter,
        launch_job(
            job,
            options.address,
            wanted=ResumeSpec(
                epoch=options.from_epoch,
                reset=tuple(options.reset or ()),
                accepts_change=options.accepts_change,
            ),
            notify=reporter.notify,
            step=reporter.show_step,
            show_logs=options.show_logs,
            replace=replace,
        ) as run,
        # Entered last because Ray installs its own signal handler when it connects.
        StopOnSignal(reloads=serves) as signals,
    ):
        yield run, reporter, signals


def _warn_if_attached(run: ClusterRun, reporter: Reporter) -> None:
    if run.attached:
        reporter.notify("Ctrl-C stops the job, although another command started it")


def _warn_if_loopback(plan: JobConfig, reporter: Reporter) -> None:
    from trilith.base.rpc.addresses import is_loopback

    if plan.serve.replicas and is_loopback(plan.serve.host):
        reporter.notify(
            RoutineMessage(
                "replicas listen on 127.0.0.1, so other machines cannot reach them; to allow that, set "
                "serve.listen: 0.0.0.0:8500 and serve.tokens"
            )
        )


def _raise_if_failed(failure: Exception | None, outcome: JobResult) -> None:
    from trilith.cluster.errors import UnsavedError

    if failure is not None:
        raise failure
    if outcome.unsaved is not None:
        raise UnsavedError(outcome.unsaved)
