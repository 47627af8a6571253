"""The exit codes of `trilith`, and the mapping from errors to exit codes."""

from __future__ import annotations

import json
from contextlib import contextmanager
from enum import IntEnum
from typing import TYPE_CHECKING, NoReturn

import typer

from trilith.base import errors

if TYPE_CHECKING:
    from collections.abc import Iterator


class Exit(IntEnum):
    """The exit codes of `trilith`. As in shells, 128 + n means termination by signal n."""

    OK = 0
    FAILED = 1
    USAGE = 2
    SOURCE = 3
    UNSAVED = 4
    UNUSABLE = 5
    INTERRUPTED = 130


EXIT_CODES = (
    "Exit codes: 0 success; 1 the run failed; 2 usage error or invalid job file; 3 the source could "
    "not be read to its end; 4 the checkpoint store is unusable or lacks the latest updates; 5 too "
    "many invalid records; 130 interrupted by Ctrl-C; 143 stopped by SIGTERM."
)


# The maximum length of a path in a message.
_MAX_PATH_CHARS = 200


@contextmanager
def exit_on_error(subject: str, *, as_json: bool = False) -> Iterator[None]:
    """Catch a Trilith error, print its message to standard error, and exit with its code.

    Messages start with `subject`. With as_json, the error is also printed as JSON. An OSError that names a file is
    printed likewise, and exits with 1. Any other exception is a bug and exits with 1 and a traceback.
    """
    from trilith.cluster.errors import UnsavedError
    from trilith.ingest.errors import SourceError, SourceSpecError, UnusableDataError
    from trilith.job.errors import JobFileError
    from trilith.model.errors import FeatureError
    from trilith.serving.errors import BadRequestError, RequestRefusedError

    # The first match applies. Scripts rely on these codes, which do not follow the groups of errors.
    codes: tuple[tuple[tuple[type[Exception], ...], Exit], ...] = (
        ((JobFileError, FeatureError, BadRequestError, RequestRefusedError), Exit.USAGE),
        ((errors.SpecError, errors.IncompatibleModelError, errors.NoStoreError), Exit.USAGE),
        ((SourceError, SourceSpecError), Exit.SOURCE),
        ((UnsavedError, errors.StoreError), Exit.UNSAVED),
        ((UnusableDataError,), Exit.UNUSABLE),
    )
    try:
        yield
    except errors.TrilithError as error:
        matching = (exit_code for kinds, exit_code in codes if isinstance(error, kinds))
        code = next(matching, Exit.FAILED)
        # The problems of a job file start with the file's name.
        message = str(error) if isinstance(error, JobFileError) else f"{subject}: {error}"
        if code is Exit.UNUSABLE:
            message += "\n--keep-going ignores that limit for one run of train or serve, or in the job of init"
        fail(message, code, error, as_json=as_json)
    except OSError as error:
        if error.filename is None:
            raise
        problem = f"{str(error.filename)[:_MAX_PATH_CHARS]} cannot be used: {error.strerror}"
        fail(f"{subject}: {problem}", Exit.FAILED, error, as_json=as_json)


def fail(message: str, code: int, error: Exception, *, as_json: bool, prefix: str = "") -> NoReturn:
    """Print the message to standard error, and with `as_json` also as JSON. Then exit with `code`."""
    typer.echo(prefix + message, err=True)
    if as_json:
        kind = type(error).__name__
        typer.echo(json.dumps({"error": kind, "message": message, "exit_code": int(code)}))
    raise typer.Exit(code) from error
