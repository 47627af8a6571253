"""Confirmation of changes that cannot simply be undone: a dry run, a question, then the change."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, TypeVar

import typer

from trilith.cli.admin.exit_codes import NotConfirmedError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cli.admin.session import Session

Report = TypeVar("Report")


def run_confirmed(
    session: Session,
    change: Callable[[bool], Report],
    text_of: Callable[[Report], str],
    question: str,
    *,
    yes: bool,
    dry_run: bool,
) -> None:
    """Make a change and show its report, once a person has seen its dry run and confirmed it.

    change: given whether it is a dry run. yes: nobody is asked. dry_run: nothing but the dry run.
    Raises NotConfirmedError, before the dry run if standard input is not a terminal.
    """
    if not dry_run and not yes and not is_attended():
        raise NotConfirmedError(
            "nothing was done: standard input is not a terminal, so nobody can confirm it. Give "
            "--dry-run to see what it would do, or --yes to do it"
        )
    if dry_run or not yes:
        planned = change(True)
        if dry_run:
            session.show(planned, lambda: text_of(planned))
            return
        session.say(text_of(planned))
        _ask(question)
    done = change(False)
    session.show(done, lambda: text_of(done))


def is_attended() -> bool:
    """Whether a person can be asked."""
    return sys.stdin.isatty()


def _ask(question: str) -> None:
    try:
        confirmed = typer.confirm(question, err=True)
    except typer.Abort:
        confirmed = False
    if not confirmed:
        raise NotConfirmedError("nothing was done: it was not confirmed")
