"""Run a long operation on a job, showing its progress and offering to cancel it on Ctrl-C."""

from __future__ import annotations

import shlex
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING

import typer

from trilith.base.background import run_in_background
from trilith.base.errors import PsError
from trilith.cli.admin.confirmation import is_interactive
from trilith.cli.admin.exit_codes import AdminExit
from trilith.cli.admin.progress import show_progress
from trilith.cluster.admin.errors import AdminTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cli.admin.progress import ProgressText
    from trilith.cluster.admin.client import AdminClient

# The status polling interval. Operations that finish sooner cause no poll.
_POLL_S = 0.5
_CALL_TIMEOUT_S = 1.0


def run_operation[T](
    job: AdminClient, name: str, progress_text: str, operation: Callable[[], T]
) -> T:
    """Run an admin operation on a job, and show its progress until it finishes.

    Ctrl-C offers to cancel the operation. If the user leaves it running, the command exits with 130. `name`
    is the operation's name in the job's status.
    """
    # The call runs in a thread, so that this one can receive Ctrl-C. The thread starts inside the `try`, because
    # Ctrl-C may arrive during its start. Later rounds of the loop only resume waiting for the same call.
    call = Future[T]()
    has_begun = False
    while True:
        try:
            if not has_begun:
                has_begun = True
                run_in_background(operation, "operation", call)
            with show_progress(progress_text) as step:
                while wait([call], _POLL_S).not_done:
                    _poll_progress(job, name, progress_text, step)
            return call.result()
        except KeyboardInterrupt:
            if not _prompt_to_cancel(job, name):
                raise typer.Exit(AdminExit.INTERRUPTED) from None


def _poll_progress(job: AdminClient, name: str, progress_text: str, step: ProgressText) -> None:
    """Update the progress text with what the operation `name` is waiting for, according to the job's status."""
    try:
        matching = [
            operation
            for operation in job.status(within_s=_CALL_TIMEOUT_S).operations
            if operation.name == name
        ]
    except AdminTimeoutError:
        step(f"{progress_text}: the job is not responding")
        return
    except PsError:
        return

    waits_for = next((operation.waits_for for operation in matching), None)
    step(f"{progress_text}: waiting for {waits_for}" if waits_for else progress_text)


def _prompt_to_cancel(job: AdminClient, name: str) -> bool:
    """Ask the user whether to cancel an operation. Return True if the caller should wait for its result."""
    still_running = (
        f"{name} is still running: see ps-admin status; to cancel it, run ps-admin cancel "
        f"{shlex.quote(name)}"
    )
    try:
        if is_interactive() and typer.confirm(f"\nCancel {name}? (no: leave it running)", err=True):
            with show_progress("cancelling"):
                job.cancel(name)
            return True
    except typer.Abort, KeyboardInterrupt:
        pass
    except PsError as error:
        typer.echo(f"{error}; waiting for it to finish (press Ctrl-C again to exit)", err=True)
        return True
    typer.echo(still_running, err=True)
    return False
