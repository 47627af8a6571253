"""The `trilith train` command: train on a job's stream to its end, and report metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.on_cluster import (
    Address,
    ClusterOptions,
    Replicas,
    Shards,
    ShowLogs,
    Standbys,
    Workers,
    reject_cluster_options,
    train_on_cluster,
)
from trilith.cli.options import (
    AcceptChange,
    FromEpoch,
    InitFrom,
    JobFile,
    KeepGoing,
    MetricsFile,
    Plain,
    Quiet,
    Reset,
    Store,
)
from trilith.cli.output_files import check_outputs
from trilith.cli.predictions_file import Predictions, PredictionsFile, check_predictions_option
from trilith.cli.report_file import NoReport, Report, ReportFile
from trilith.cli.run_setup import build_plan, resume_spec

if TYPE_CHECKING:
    import threading
    from pathlib import Path

    from trilith.cluster.errors import UnsavedError
    from trilith.cluster.fleet.local.run import LocalRun
    from trilith.ingest.errors import SourceError, UnusableDataError
    from trilith.job.plan import Plan
    from trilith.ps.store.resume import ResumeSpec
    from trilith.worker.metrics.progress import RunProgress


def train(
    job_file: JobFile,
    max_examples: Annotated[
        int | None, typer.Option(min=0, help="Stop after this many records. 0 only imports files.")
    ] = None,
    json_file: MetricsFile = None,
    report: Report = None,
    no_report: NoReport = False,
    predictions: Predictions = None,
    digest: Annotated[
        bool,
        typer.Option(
            "--digest",
            help="Print a hash of the trained weights, to check that two runs produce the same model.",
        ),
    ] = False,
    store: Store = None,
    init_from: InitFrom = None,
    from_epoch: FromEpoch = None,
    reset: Reset = None,
    accept_change: AcceptChange = False,
    keep_going: KeepGoing = False,
    cluster: Address = None,
    shards: Shards = None,
    standbys: Standbys = None,
    workers: Workers = None,
    replicas: Replicas = None,
    show_logs: ShowLogs = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Train a model on a job's stream, and report its metrics.

    Each example is predicted before it is trained on (progressive validation). The command prints AUC, log
    loss, normalized entropy and calibration, compares them with the base-rate baseline, and writes plots to
    runs/JOB/report.html. Runs are reproducible bit for bit. With a checkpoint store, a stopped or killed run
    resumes and reaches the same result. You can operate a running job with ps-admin.

    With --cluster, the job runs on Ray as configured in the job file's cluster section. Ctrl-C stops the job
    gracefully. If this command is killed, the job keeps running, and the same command reattaches to it.

    \b
    Examples:
      trilith train examples/custom-csv.yaml
      trilith train examples/criteo-deepfm.yaml --json runs/criteo.json --report runs/criteo.html
      trilith train examples/synthetic.yaml --max-examples 1000000 --digest --plain
      trilith train my-job.yaml --predictions runs/predictions.parquet
      trilith train my-job.yaml --store runs/my-job/store --from 120
      trilith train my-job.yaml --store runs/tuesday/store --init-from runs/monday/store
      trilith train my-job.yaml --cluster local --workers 2
      trilith train my-job.yaml --cluster auto --shards 4 --standbys 1 --workers 8
    """
    process_counts = {
        "shards": shards,
        "standbys": standbys,
        "workers": workers,
        "replicas": replicas,
    }
    if cluster is None:
        reject_cluster_options(**process_counts, show_logs=show_logs)
    check_predictions_option(predictions, on_cluster=cluster is not None)

    with exit_on_error(str(job_file)):
        check_outputs(job_file, json_file, report, predictions)
        if max_examples is not None:
            _check_max_examples(job_file, max_examples, init_from)

        if cluster is not None:
            from trilith.cluster.fleet.ray.shipping import JobText
            from trilith.job.opening.runtime import ProcessCounts

            job_text = JobText.read(
                job_file,
                spread=ProcessCounts(**process_counts),
                store=store,
                init_from=init_from,
                max_examples=max_examples,
                keep_going=keep_going,
            )
            cluster_options = ClusterOptions(
                cluster,
                from_epoch,
                reset,
                plain=plain,
                quiet=quiet,
                show_logs=show_logs,
                accepts_change=accept_change,
            )
            report_file = ReportFile(job_file, report, is_disabled=no_report)
            code = train_on_cluster(
                job_text, cluster_options, json_file=json_file, report=report_file, digest=digest
            )
            raise typer.Exit(code)

        plan = build_plan(
            job_file,
            max_examples=max_examples,
            store=store,
            init_from=init_from,
            keep_going=keep_going,
        )
        resume = resume_spec(plan, from_epoch, reset, accepts_change=accept_change)
        report_file = ReportFile(job_file, report, is_disabled=no_report)
        with PredictionsFile(job_file, plan, predictions) as predictions_file:
            code = _train(
                plan,
                resume,
                json_file,
                report_file,
                predictions_file,
                digest=digest,
                plain=plain,
                quiet=quiet,
            )
    raise typer.Exit(code)


def _check_max_examples(job_file: Path, max_examples: int, init_from: str | None) -> None:
    """Raise JobFileError or BadParameter if the job cannot stop after this many records."""
    from trilith.job import load_job
    from trilith.job.schema.compatibility import require_compatible

    job = load_job(job_file)
    require_compatible(job.document, "--max-examples")

    # The option --init-from and the key init_from.url both name a store instead of files.
    section = job.settings.init_from
    imports_files = not init_from and section is not None and not section.url
    if max_examples == 0 and not imports_files:
        raise typer.BadParameter("--max-examples 0 needs files to import in init_from")


def _train(
    plan: Plan,
    resume: ResumeSpec,
    json_file: Path | None,
    report: ReportFile,
    predictions: PredictionsFile,
    *,
    digest: bool,
    plain: bool,
    quiet: bool,
) -> int:
    """Train in this process, write the results, and return the exit code.

    An error of the data or the store is raised only after the results are written.
    """
    from trilith.base.units import RoutineMessage
    from trilith.cli.outcome import show_run_results
    from trilith.cli.reporter import open_reporter
    from trilith.cli.run_setup import (
        create_local_run,
        exit_if_starting,
        export_for_servers,
        start_run,
    )
    from trilith.cli.signals import StopOnSignal
    from trilith.ingest.errors import UnusableDataError
    from trilith.tools.report.outcome import run_results

    with StopOnSignal() as signals:
        with (
            exit_if_starting(plan.name, signals, is_done=False),
            open_reporter(plan.name, plain=plain, quiet=quiet) as reporter,
            start_run(
                create_local_run(
                    plan,
                    reporter,
                    resume,
                    serve=False,
                    stop=signals.stop,
                    on_progress=report.record,
                    on_scored=predictions.on_scored,
                ),
                reporter,
                signals,
            ) as run,
        ):
            at_start = run.progress()
            predictions.check_resumed(at_start)
            progress, failure = _run_to_end(run, signals.stop)

            could_follow = plan.source.may_grow and not plan.source.is_live
            if progress.stopped:
                reporter.notify(RoutineMessage(f"stopped by {signals.signal_name}"))
            elif failure is None and plan.train.max_examples is None and could_follow:
                reporter.notify(
                    RoutineMessage(
                        "there are no more records yet; set source.follow: true to wait for new ones"
                    )
                )

            metrics = run.metrics
            results = run_results(plan.name, progress, metrics, run.digest() if digest else None)
            if failure is None:
                export_for_servers(plan, reporter, signals.stop)

        show_run_results(results, json_file)
        report.write(plan, progress, metrics, results)
        predictions.write(progress)

        if failure is not None:
            has_saved = progress.saved_epoch != at_start.saved_epoch
            if isinstance(failure, UnusableDataError) and has_saved:
                typer.echo(
                    f"epoch {progress.saved_epoch} is saved, and is already past some of these records; "
                    "to read them again, resume from an earlier checkpoint (--from EPOCH), or use "
                    "another store",
                    err=True,
                )
            raise failure
        return signals.exit_code


def _run_to_end(
    run: LocalRun, stop: threading.Event
) -> tuple[RunProgress, SourceError | UnusableDataError | UnsavedError | None]:
    """Train, and return the progress and the error that ended the run, if any.

    Errors of the data or the store are returned instead of raised, so that the caller can still show the results.
    """
    from trilith.cluster.errors import UnsavedError
    from trilith.ingest.errors import SourceError, UnusableDataError

    try:
        return run.run(stop), None
    except (SourceError, UnusableDataError, UnsavedError) as error:
        return run.progress(), error
