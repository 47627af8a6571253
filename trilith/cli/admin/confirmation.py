"""Confirm destructive changes: show a dry run, prompt the user, then apply the change."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import typer

from trilith.cli.admin.exit_codes import NotConfirmedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cli.admin.session import Session


def run_confirmed[Report](
    session: Session,
    change: Callable[[bool], Report],
    format_report: Callable[[Report], str],
    question: str,
    *,
    yes: bool,
    dry_run: bool,
) -> None:
    """Show a dry run, prompt for confirmation, then apply the change and show its report.

    `change` takes a dry-run flag. `yes` skips the prompt, and `dry_run` stops after the dry run. Raises
    NotConfirmedError if the user declines, or at once if standard input is not a terminal.
    """
    if not dry_run and not yes and not is_interactive():
        raise NotConfirmedError(
            "nothing was done: this command needs confirmation, but standard input is not a terminal. "
            "Give --dry-run to preview the change, or --yes to apply it"
        )

    if dry_run:
        planned = change(True)
        session.show(planned, lambda: format_report(planned))
        return

    if not yes:
        planned = change(True)
        session.notify(format_report(planned))
        try:
            confirmed = typer.confirm(question, err=True)
        except typer.Abort:
            confirmed = False
        if not confirmed:
            raise NotConfirmedError("nothing was done: the change was not confirmed")

    report = change(False)
    session.show(report, lambda: format_report(report))


def is_interactive() -> bool:
    """Return whether standard input is a terminal, so that the user can be prompted."""
    return sys.stdin.isatty()
