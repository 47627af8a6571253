"""The `trilith job` commands: validate a job file, look up its keys, and print its schema."""

from __future__ import annotations

import json
from functools import partial
from typing import Annotated

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.options import AcceptChange, JobFile, Reset, StoreToRead
from trilith.cli.reference import reference

_HELP = """Check a job file, or look up its keys.

\b
Examples:
  trilith job validate my-job.yaml
  trilith job reference train.batch_size
"""

job_app = typer.Typer(help=_HELP, no_args_is_help=True)


@job_app.command()
def validate(
    job_file: JobFile,
    data: Annotated[
        bool, typer.Option("--data/--no-data", help="Also check a sample of the data.")
    ] = True,
    store: StoreToRead = None,
    reset: Reset = None,
    accept_change: AcceptChange = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
) -> None:
    """Check a job file, its data and its checkpoint store for errors that would stop training.

    Each problem is reported with its file, line and key, and the allowed values. Unless you give --no-data,
    the command parses samples from across the data as training would. The printed recipe can depend on the
    first records, so it may differ with --no-data. If the store has a checkpoint, the command also reports
    how the job has changed since, with the loss on recent records before and after the change.

    \b
    Examples:
      trilith job validate examples/movielens-deepfm.yaml
      trilith job validate my-job.yaml --no-data
      trilith job validate my-job.yaml --json | jq .data.columns
    """
    from trilith.cli.job_summary import (
        describe_stages,
        print_data_summary,
        print_plan,
        validation_to_json,
    )
    from trilith.cli.terminal.console import make_console
    from trilith.cluster.coordinator.checkpointing.recovery import check_plan
    from trilith.ingest.errors import SourceError
    from trilith.job import load_job
    from trilith.job.data_notes.notes import collect_data_warnings
    from trilith.job.opening.feedback import check_feedback_path
    from trilith.job.opening.join import is_awaiting_first_events
    from trilith.job.plan import Plan
    from trilith.job.planner import resolve_job_config, resolve_plan
    from trilith.job.replica_memory import check_replica_memory
    from trilith.job.served_memory import check_stored_challengers
    from trilith.job.tasks import task_of
    from trilith.ps.store.resume import ResumeSpec

    with exit_on_error(str(job_file), as_json=as_json):
        job = load_job(job_file)
        data = data and task_of(job).has_model
        has_data = data and not is_awaiting_first_events(job)
        source_error = None
        try:
            resolve = resolve_plan if has_data else resolve_job_config
            plan = resolve(job, store=store)
        except SourceError as error:  # describe the job before reporting this
            plan = resolve_job_config(job, store=store)
            source_error = error

        notify = partial(typer.echo, err=True)
        resume = ResumeSpec(reset=tuple(reset or ()), accepts_change=accept_change)
        # `fitted` has the plan as adapted to the store's checkpoint, and the job's changes since then.
        fitted = check_plan(plan, resume, notify)
        check_feedback_path(job)
        check_replica_memory(job, fitted.plan, fitted.rows or {})
        check_stored_challengers(job, fitted.plan, fitted.rows or {}, notify)

        screen = make_console(quiet=as_json)
        print_plan(screen, fitted.plan, job.settings.model)
        for line in (*fitted.changes, *fitted.plan.warnings):
            screen.print(line, soft_wrap=True)
        if source_error is not None:
            raise source_error

        profile = None
        if data and not has_data:
            screen.print("data  none yet: its stream begins with the first events", soft_wrap=True)
            for note in collect_data_warnings(job, plan.examples, None, workers=plan.train.workers):
                screen.print(f"  {note}", soft_wrap=True)
        elif isinstance(fitted.plan, Plan):  # only resolve_plan() gives one, with an open source
            from trilith.ingest.sources.staged import StagedSource
            from trilith.job.data_notes.data_facts import profile_data

            # The default spinner uses characters that an ASCII terminal lacks.
            with make_console(stderr=True).status("checking the data", spinner="line"):
                profile = profile_data(fitted.plan)
                source = fitted.plan.source
                stages = (
                    describe_stages(source, fitted.partitions)
                    if isinstance(source, StagedSource)
                    else []
                )
            for line in stages:
                screen.print(line, soft_wrap=True)
            print_data_summary(screen, profile)

    if as_json:
        typer.echo(json.dumps(validation_to_json(fitted, profile), indent=2))
    # The JSON above already reports the rejection, so this block must not print a second JSON object.
    with exit_on_error(str(job_file)):
        if profile is not None and profile.rejection is not None:
            raise profile.rejection


job_app.command()(reference)


@job_app.command()
def schema() -> None:
    """Print the JSON schema of job files, for completion and validation in editors.

    \b
    Examples:
      trilith job schema > trilith-job.schema.json
      # then, in the first line of a job file:
      # yaml-language-server: $schema=trilith-job.schema.json
    """
    from trilith.job import job_schema
    from trilith.job.schema.tables_alone import MODEL_JOB_KEYS

    schema = job_schema()
    # A job with `bandit` needs no model, and a job of tables alone needs no source either.
    required = [name for name in schema["required"] if name not in ("source", "model")]
    sets_model_key = {"anyOf": [{"required": [key]} for key in MODEL_JOB_KEYS]}
    model_or_bandit = {"if": {"required": ["bandit"]}, "else": {"required": ["model"]}}
    conditions = {
        "if": {"required": ["tables"], "not": sets_model_key},
        "else": {"required": ["source"], **model_or_bandit},
    }
    typer.echo(json.dumps(schema | {"required": required} | conditions, indent=2))
