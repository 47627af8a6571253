"""The ps-admin commands status, top and tables."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.admin.exit_codes import AdminExit
from trilith.cli.admin.options import session_command
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.session import Session  # noqa: TC001  # session_command reads it
from trilith.cli.admin.starting import fetch_status, render_start, start_as_status

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import RenderableType

    from trilith.cluster.admin.start_notice import JobStart
    from trilith.cluster.coordinator.reports import JobStatus
    from trilith.ps.status import TableStatus


@session_command
def status(
    session: Session,
    check: Annotated[
        bool,
        typer.Option(
            "--check",
            help="Exit with code 6 if the job is unhealthy, and with 3 if it has stopped. Warnings exit with 0.",
        ),
    ] = False,
) -> None:
    """Show a job's health, progress, metrics, shards, replicas and checkpoint store.

    If no job is running on the store, the command reports the last job that used it and exits with code 3.
    If a job on a cluster is starting or being deployed, the command waits up to 30 s for its status, and otherwise
    reports the current step.

    \b
    Examples:
      ps-admin status -t 127.0.0.1:8600
      ps-admin status -t runs/clicks/store
      ps-admin status -t clicks --cluster auto
      ps-admin status -t runs/clicks/store --check
      TRILITH_TARGET=s3://models/clicks ps-admin status --json | jq .epoch
    """
    from trilith.cli.admin.verdict import verdict_exit_code
    from trilith.cluster.admin.start_notice import JobStart

    job_status = fetch_status(session)
    _show_status(session, job_status)
    # A deploy passes the check, because the old replicas keep serving.
    if check and not isinstance(job_status, JobStart):
        raise typer.Exit(verdict_exit_code(job_status))


def _show_status(session: Session, job_status: JobStatus | JobStart) -> None:
    from trilith.cluster.admin.start_notice import JobStart

    if isinstance(job_status, JobStart):
        session.show(start_as_status(job_status), lambda: render_start(job_status))
        if not job_status.is_deploy:
            # Scripts wait for a job by repeating this command until it succeeds.
            raise typer.Exit(AdminExit.NO_JOB)
        return

    def render() -> RenderableType:
        from trilith.cli.admin.status_screen import status_panel

        return status_panel(job_status)

    session.show(job_status, render)


@session_command
def top(
    session: Session,
    interval: Annotated[float, typer.Option(min=0.1, help="Seconds between refreshes.")] = 1.0,
    once: Annotated[bool, typer.Option("--once", help="Print the status once and exit.")] = False,
) -> None:
    """Show a job's status and refresh it continuously. Press q or Ctrl-C to quit.

    The display keeps retrying if the job stops responding. With --json, or if standard output is not a
    terminal, the status is printed once.

    \b
    Examples:
      ps-admin top -t 127.0.0.1:8600
      ps-admin top -t runs/clicks/store --interval 0.5
    """
    from trilith.cli.admin.status_screen import watch_status
    from trilith.cluster.admin.start_notice import JobStart

    job_status = fetch_status(session)
    if once or session.as_json or not sys.stdout.isatty() or isinstance(job_status, JobStart):
        _show_status(session, job_status)
        return
    watch_status(session.job_client(), job_status, interval)


@session_command
def tables(session: Session) -> None:
    """Show each embedding table's width, memory use, slots and row counts.

    \b
    Examples:
      ps-admin tables -t 127.0.0.1:8600
      ps-admin tables -t 127.0.0.1:8600 --json | jq '.tables[] | {name, rows}'
    """
    job = session.job_client()
    with show_progress("fetching the tables"):
        table_statuses = job.tables()
    session.show({"tables": table_statuses}, lambda: _render_tables(table_statuses))


def _render_tables(tables: Sequence[TableStatus]) -> RenderableType:
    from rich.console import Group
    from rich.padding import Padding
    from rich.text import Text

    from trilith.base import formatting
    from trilith.cli.admin import screen

    parts: list[RenderableType] = []
    for table in tables:
        capacity = "" if table.capacity_rows is None else f" of at most {table.capacity_rows:,}"
        heading = Text(table.name, "bold").append(
            f"  {table.width} weights + {table.state_width} floats of state, {table.row_bytes} bytes "
            f"per row; {table.optimizer}; initializer {table.initializer}",
            "not bold",
        )
        counts = (
            f"{table.rows:,} rows{capacity} (by shard: "
            f"{', '.join(f'{rows:,}' for rows in table.rows_by_shard)}) in "
            f"{formatting.format_bytes(table.allocated_bytes)}; {table.rows_admitted:,} admitted, "
            f"{table.rows_expired:,} expired, {table.rows_evicted:,} evicted, "
            f"{table.occurrences_refused:,} occurrences not admitted"
        )

        slots = screen.make_table("slot", "settings", text=("settings",))
        # Only a few slots with equal settings are listed. The last of them comes with those that are omitted.
        listed = formatting.limit_similar(sorted(table.slots.items()), _slot_settings)
        for (slot, description), omitted in listed:
            slots.add_row(str(slot), description)
            if omitted:
                slots.add_row("", f"and {len(omitted):,} more with these settings (see --json)")
        parts += [heading, Padding(Text(counts), (0, 2)), Padding(slots, (0, 2))]
    return Group(*parts)


def _slot_settings(entry: tuple[int, str]) -> str:
    """Return the settings of a slot, given its number and its description, which is "FEATURE: SETTINGS"."""
    _, description = entry
    return description.rpartition(": ")[2]
