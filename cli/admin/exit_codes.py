"""Exit codes of ps-admin, and which error ends with which."""

from __future__ import annotations

import json
from contextlib import contextmanager
from enum import IntEnum
from typing import TYPE_CHECKING

import typer

from trilith.base.errors import PsError

if TYPE_CHECKING:
    from collections.abc import Iterator


class Exit(IntEnum):
    """Exit codes of ps-admin."""

    OK = 0
    FAILED = 1
    USAGE = 2
    NO_JOB = 3
    REFUSED = 4
    DAMAGED = 5
    INTERRUPTED = 130


EXIT_CODES = (
    "Exit codes: 0 done; 1 failed; 2 wrong usage; 3 no job runs there, or it cannot be reached; 4 "
    "refused: not confirmed, a wrong token, or another process holds the store's lease; 5 a file of "
    "the store is damaged; 130 interrupted by Ctrl-C. With --json an error is a JSON object as well: "
    '{"error": its class, "message": ..., "exit_code": ...}; the keys of answers are the fields of '
    "trilith.cluster.coordinator.reports and trilith.cluster.admin.offline.reports."
)


class NoRunningJobError(PsError):
    """The command needs a running job, and none runs."""


class NotConfirmedError(PsError):
    """The command changes or deletes something, and nobody confirmed it. Nothing was done."""


class DamageFoundError(PsError):
    """A verification found damaged files, and has reported them."""


@contextmanager
def exit_codes(*, as_json: bool) -> Iterator[None]:
    """End the command with the exit code of a PsError.

    Its message goes to standard error and, with as_json, into an object on standard output. Any
    other exception is a defect: it ends the command with 1 and a traceback.
    """
    try:
        yield
    except DamageFoundError as error:
        raise typer.Exit(Exit.DAMAGED) from error
    except PsError as error:
        code = code_of(error)
        typer.echo(f"ps-admin: {error}", err=True)
        if as_json:
            kind = type(error).__name__
            typer.echo(json.dumps({"error": kind, "message": str(error), "exit_code": int(code)}))
        raise typer.Exit(code) from error
    except KeyboardInterrupt:
        typer.echo(
            "interrupted; an operation that has begun goes on in the job: see ps-admin status",
            err=True,
        )
        raise typer.Exit(Exit.INTERRUPTED) from None


def code_of(error: PsError) -> Exit:
    from trilith.base.errors import (
        CorruptBlockError,
        CorruptFileError,
        SpecError,
        StoreInUseError,
        UnknownTableError,
    )
    from trilith.cluster.admin.errors import AdminRefusedError, AdminUnreachableError

    codes: tuple[tuple[tuple[type[PsError], ...], Exit], ...] = (
        ((NoRunningJobError, AdminUnreachableError), Exit.NO_JOB),
        ((NotConfirmedError, AdminRefusedError, StoreInUseError), Exit.REFUSED),
        ((CorruptFileError, CorruptBlockError), Exit.DAMAGED),
        ((SpecError, UnknownTableError), Exit.USAGE),
    )
    return next((code for kinds, code in codes if isinstance(error, kinds)), Exit.FAILED)
