"""The `trilith stop` command: gracefully stop a job on a cluster."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from trilith.cli.exit_codes import exit_on_error


def stop(
    job: Annotated[str, typer.Argument(metavar="JOB", help="The job file, or the job's name.")],
    cluster: Annotated[
        str,
        typer.Option(
            "--cluster",
            metavar="ADDRESS",
            help="The job's Ray cluster: auto (the running one), HOST:PORT or ray://HOST:PORT.",
        ),
    ] = "auto",
) -> None:
    """Gracefully stop a job on a Ray cluster, and save its model.

    Workers and replicas finish their work in flight, and then all of the job's processes exit, including
    replicas left by a failed serve --replace. If the coordinator does not respond, the processes are stopped
    anyway, the store keeps its newest checkpoint, and the exit code is 4.

    \b
    Examples:
      trilith stop my-job.yaml
      trilith stop my-job --cluster ray://head.example:10001
    """
    with exit_on_error(job):
        name = resolve_job_name(job)
        from trilith.cli.progress_line import format_amount_trained
        from trilith.cluster.fleet.ray.launch import job_stopper

        with job_stopper(name, cluster) as finish:
            typer.echo(f"{name}: stopping", err=True)
            outcome = finish()
        if outcome is None:
            typer.echo(f"{name}: stopped its remaining processes", err=True)
            return
        progress = outcome.progress
        saved = "" if progress.saved_epoch is None else f", saved epoch {progress.saved_epoch:,}"
        typer.echo(f"{name}: stopped after {format_amount_trained(progress)}{saved}", err=True)
        if outcome.unsaved is not None:
            from trilith.cluster.errors import UnsavedError

            raise UnsavedError(outcome.unsaved)


def resolve_job_name(job: str) -> str:
    """Return the name in a job file, or `job` itself if it is a name."""
    # Unlike Path.is_file(), this accepts a string of any length.
    if not os.path.isfile(job):  # noqa: PTH113
        if Path(job).suffix in {".yaml", ".yml"}:
            raise typer.BadParameter(
                f"there is no file {job}; give the job file, or the job's name"
            )
        return job
    from trilith.job import load_job

    return load_job(job).name
