"""The `trilith tune` command: search for hyperparameters within a budget, and write the best job file."""

from __future__ import annotations

import json
import math
import os
from functools import partial
from pathlib import Path  # typer reads it
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.compare import Processes, open_learner_server, run_comparison
from trilith.cli.exit_codes import exit_on_error
from trilith.cli.json_output import write_json_results
from trilith.cli.options import JobFile, KeepGoing, MetricsFile, Plain, Quiet
from trilith.cli.output_files import check_outputs, is_foreign_file, write_output
from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.cli.reporter import Reporter
    from trilith.job.schema.document import KeyPath
    from trilith.tools.compare.comparison import TrialConfig, TrialResult
    from trilith.tools.compare.configurations import JobVariant
    from trilith.tools.compare.tuning import SearchTrial

_TRIALS_SHOWN = 10


def tune(
    job_file: JobFile,
    search: Annotated[
        list[str],
        typer.Option(
            "--search",
            metavar="KEY=LOW..HIGH",
            help="A job file key with a range (model.dim=4..32) or choices (model.kind=fm,deepfm) to "
            "search. Repeatable.",
        ),
    ],
    trials: Annotated[int, typer.Option(min=1, help="Number of configurations to try.")] = 32,
    time: Annotated[
        str | None,
        typer.Option(
            metavar="DURATION",
            help="Time budget, such as 30m. Trials that would not finish in time are not started.",
        ),
    ] = None,
    together: Annotated[
        int, typer.Option(min=2, max=64, help="Trials to train in one pass over the data.")
    ] = 8,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="FILE",
            help="Path of the tuned job file. Default: JOB-tuned.yaml next to the original.",
            dir_okay=False,
        ),
    ] = None,
    max_examples: Annotated[
        int | None,
        typer.Option(min=1, help="Maximum records to train each trial on."),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="Random seed for the search.")] = 0,
    json_file: MetricsFile = None,
    processes: Processes = None,
    keep_going: KeepGoing = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Search for the best hyperparameters of a job, and write them to a new job file.

    Optuna suggests trials based on earlier results, and several trials train in one pass over the data, as in
    `trilith compare`. A range that spans a factor of ten or more is searched on a log scale. The trial with
    the lowest progressive validation loss wins. The new job file keeps your comments. Ctrl-C stops the search
    and uses the best trial so far. This command requires the optional extra "tune".

    \b
    Examples:
      trilith tune my-job.yaml --search model.dim=4..32
      trilith tune my-job.yaml --search model.dim=4..32 --search dense.optimizer.learning_rate=0.001..0.1 --time 30m
    """
    with exit_on_error(str(job_file)), open_learner_server(processes) as server:
        _require_tune_extra()
        from trilith.base.clock import SystemClock
        from trilith.base.section import to_seconds
        from trilith.cli.reporter import open_reporter
        from trilith.cli.signals import StopOnSignal
        from trilith.tools.compare.comparison import with_common_loss
        from trilith.tools.compare.configurations import trial_configs
        from trilith.tools.compare.search_space import parse_dimension
        from trilith.tools.compare.tuning import Budget
        from trilith.tools.compare.tuning import tune as search_for

        target = out or job_file.with_name(f"{job_file.stem}-tuned.yaml")
        _check_output_path(job_file, target)
        check_outputs(job_file, target, json_file)
        if out is None and is_foreign_file(target, "trilith tune"):
            raise typer.BadParameter(f"{target} exists and is not from trilith tune; give --out")

        dimensions = [parse_dimension(option) for option in search]
        budget = Budget(trials, None if time is None else to_seconds(time), together)
        # A key with a single choice is the same in all searched trials, so their names leave it out.
        fixed_keys = {searched.path for searched in dimensions if len(searched.choices) == 1}
        first_round: list[TrialConfig] = []

        def compare(tried: Sequence[Mapping[KeyPath, Any]]) -> Sequence[TrialResult] | None:
            """Train one round of trials, each given as changes to the job file. Return None after a signal.

            search_for() calls this inside the `with` blocks below, which bind `reporter` and `signals`.
            """
            variants = [_make_job_variant(job_file, changes, fixed_keys) for changes in tried]
            configs = trial_configs(variants, max_examples=max_examples, keep_going=keep_going)
            # The first round chooses the loss, so that the trials of all rounds are comparable.
            if not first_round:
                first_round.extend(configs)
            configs = with_common_loss(configs, first_round)

            results = run_comparison(configs, reporter, signals.stop, server, keep_all=False)
            if signals.stop.is_set():
                return None
            if all(result.error is not None for result in results):
                raise results[0].error or RuntimeError  # the error is never None here
            return results

        with StopOnSignal() as signals:
            with open_reporter(job_file.stem, plain=plain, quiet=quiet) as reporter:
                on_round = partial(_report_best_trial, reporter)
                ranked = search_for(
                    dimensions, budget, compare, SystemClock(), seed=seed, on_round=on_round
                )
            if ranked:
                _print_trials(ranked, f"{job_file.stem}: {len(ranked)} settings tried, seed {seed}")
                _write_tuned_job(job_file, target, ranked)
                if json_file is not None:
                    _write_json(json_file, target, ranked)
    raise typer.Exit(signals.exit_code)


def _require_tune_extra() -> None:
    try:
        import optuna  # noqa: F401
        import ruamel.yaml  # noqa: F401
    except ImportError as error:
        raise RunError(f"tune needs {error.name}; install Trilith's 'tune' extra") from error


def _check_output_path(job_file: Path, target: Path) -> None:
    # Unlike Path.resolve(), this tolerates symlink loops.
    resolved = Path(os.path.realpath(target))
    original = Path(os.path.realpath(job_file))
    if resolved.parent != original.parent:
        raise RunError(
            f"{target} is not in the job file's folder, so its relative paths would break; write it "
            "next to the job file, and move it afterward"
        )
    if resolved == original:
        raise RunError(f"the output {target} is the job file itself; change --out")


def _make_job_variant(
    job_file: Path, changes: Mapping[KeyPath, Any], fixed_keys: set[KeyPath]
) -> JobVariant:
    """Return the job with these changes, named after those that differ between trials."""
    from trilith.tools.compare.configurations import JobVariant, variant_name

    varied = {path: value for path, value in changes.items() if path not in fixed_keys}
    return JobVariant(job_file, variant_name(varied) or "the job as it is", changes)


def _report_best_trial(reporter: Reporter, ranked: Sequence[SearchTrial]) -> None:
    from trilith.base.formatting import shorten
    from trilith.base.units import RoutineMessage

    best = ranked[0]
    line = f"{len(ranked)} settings tried; best loss so far {best.loss:.4f}: {best.trial.name}"
    reporter.notify(RoutineMessage(shorten(line)))


def _print_trials(ranked: Sequence[SearchTrial], title: str) -> None:
    from trilith.cli.compare import print_comparison
    from trilith.tools.compare.findings import rank_trials

    finished = [entry.trial for entry in ranked if entry.trial.stopped_with is None]
    compared = rank_trials(finished[:_TRIALS_SHOWN])
    if compared is not None:
        print_comparison(title, finished, compared)


def _write_tuned_job(job_file: Path, target: Path, ranked: Sequence[SearchTrial]) -> None:
    from trilith.job import load_job
    from trilith.tools.compare.job_text import apply_changes_to_text

    best = ranked[0]
    if not best.changes:
        typer.echo("no trial beat the original settings; no job file was written")
        return

    loss_name = best.trial.plan.train.metrics.loss_name
    heading = f"{job_file.name} as tuned by trilith tune: {loss_name} {best.loss:.4f}"
    text = apply_changes_to_text(job_file.read_text(encoding="utf-8"), best.changes, heading)
    write_output(target, text)
    load_job(target)  # raises if the edited file is invalid
    typer.echo(f"job file: {target}")


def _write_json(json_file: Path, tuned_job: Path, ranked: Sequence[SearchTrial]) -> None:
    """Write all trials, best first, and the path of the tuned job file if one was written."""
    best = ranked[0]
    settings = [
        {
            "setting": entry.trial.name,
            "changes": {".".join(map(str, key)): value for key, value in entry.changes.items()},
            "loss": entry.loss if math.isfinite(entry.loss) else None,
            "stopped_early": entry.trial.stopped_with is not None,
        }
        for entry in ranked
    ]
    results = {
        "job_file": str(tuned_job) if best.changes else None,
        "loss_name": best.trial.plan.train.metrics.loss_name,
        "settings": settings,
    }
    write_json_results(json_file, json.dumps(results, indent=2))
