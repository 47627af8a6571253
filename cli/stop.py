"""trilith stop: end a job that runs on a cluster, in order, from anywhere."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from trilith.cli.exit_codes import exit_codes


def stop(
    job: Annotated[str, typer.Argument(metavar="JOB", help="The job file, or the job's name.")],
    cluster: Annotated[
        str,
        typer.Option(
            "--cluster",
            metavar="ADDRESS",
            help="The Ray cluster it runs on: auto (this machine's), HOST:PORT, ray://HOST:PORT.",
        ),
    ] = "auto",
) -> None:
    """End a job that runs on a cluster, and save what it learned.

    Workers come to rest, replicas finish their calls, then every process of the job ends, also replicas that a failed
    serve --replace has left. Where its coordinator does not answer,
    the processes are ended all the same, the store keeps its newest checkpoint, and this ends with
    exit code 4.

    \b
    Examples:
      trilith stop my-job.yaml
      trilith stop my-job --cluster ray://head.example:10001
    """
    with exit_codes(job):
        name = _name_of(job)
        from trilith.cluster.fleet.ray.launch import stopping

        with stopping(name, cluster) as finish:
            typer.echo(f"{name}: stopping", err=True)
            outcome = finish()
        if outcome is None:
            typer.echo(f"{name}: ended what was left of it", err=True)
            return
        progress = outcome.progress
        saved = "" if progress.saved_epoch is None else f", saved epoch {progress.saved_epoch:,}"
        typer.echo(f"{name}: stopped after {progress.examples:,} examples{saved}", err=True)
        if outcome.unsaved is not None:
            from trilith.cluster.errors import UnsavedError

            raise UnsavedError(outcome.unsaved)


def _name_of(job: str) -> str:
    """The name that a file gives, or the text itself where there is no such file."""
    # Unlike is_file(), it takes a text of any length.
    if not os.path.isfile(job):  # noqa: PTH113
        if Path(job).suffix in {".yaml", ".yml"}:
            raise typer.BadParameter(
                f"there is no file {job}; give the job file, or the job's name"
            )
        return job
    from trilith.job import load_job

    return load_job(job).name
