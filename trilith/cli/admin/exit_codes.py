"""The exit codes of ps-admin, and the mapping from errors to exit codes."""

from __future__ import annotations

from contextlib import contextmanager
from enum import IntEnum
from typing import TYPE_CHECKING

import typer

from trilith.base import errors
from trilith.base.errors import ArgumentError, OperationalError, PsError
from trilith.cli.exit_codes import fail

if TYPE_CHECKING:
    from collections.abc import Iterator


class AdminExit(IntEnum):
    OK = 0
    FAILED = 1
    USAGE = 2
    NO_JOB = 3
    REJECTED = 4
    DAMAGED = 5
    UNHEALTHY = 6
    INTERRUPTED = 130


EXIT_CODES = (
    "Exit codes: 0 success; 1 failure; 2 usage error; 3 the job is not running or is unreachable; 4 "
    "rejected (not confirmed, wrong token, or store locked by another process); 5 damaged file in the "
    "store; 6 status --check found the job unhealthy; "
    '130 interrupted by Ctrl-C. With --json, errors are printed as {"error": CLASS, "message": '
    '..., "exit_code": ...}. docs/reference/operations.md lists the main members of the results.'
)


class NoRunningJobError(PsError, OperationalError):
    """The command needs a running job, but no job is running."""


class NotConfirmedError(PsError, ArgumentError):
    """The user did not confirm a destructive command, so nothing was done."""


class DamageFoundError(PsError, OperationalError):
    """Verification found damaged files and has already reported them."""


@contextmanager
def exit_on_error(*, as_json: bool) -> Iterator[None]:
    """Catch a PsError, print its message to standard error, and exit with its code.

    With as_json, also print the error as JSON. Any other exception is a bug and exits with 1 and a traceback.
    """
    try:
        yield
    except DamageFoundError as error:
        raise typer.Exit(AdminExit.DAMAGED) from error
    except PsError as error:
        fail(str(error), exit_code_for(error), error, as_json=as_json, prefix="ps-admin: ")
    except KeyboardInterrupt:
        typer.echo(
            "interrupted; if the operation has started, it continues in the job: see ps-admin status",
            err=True,
        )
        raise typer.Exit(AdminExit.INTERRUPTED) from None


def exit_code_for(error: PsError) -> AdminExit:
    from trilith.cluster.admin.errors import AdminRefusedError, AdminUnreachableError

    codes: tuple[tuple[tuple[type[PsError], ...], AdminExit], ...] = (
        ((NoRunningJobError, AdminUnreachableError), AdminExit.NO_JOB),
        ((NotConfirmedError, AdminRefusedError, errors.StoreInUseError), AdminExit.REJECTED),
        ((errors.CorruptFileError, errors.CorruptBlockError), AdminExit.DAMAGED),
        ((errors.SpecError, errors.UnknownTableError), AdminExit.USAGE),
    )
    return next((code for kinds, code in codes if isinstance(error, kinds)), AdminExit.FAILED)
