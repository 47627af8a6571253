"""Having a running job do what takes its time: what it waits for is shown, and Ctrl-C asks whether to cancel it."""

from __future__ import annotations

import shlex
import threading
from typing import TYPE_CHECKING, Generic, TypeVar

import typer

from trilith.base.errors import PsError
from trilith.cli.admin.confirmation import is_attended
from trilith.cli.admin.exit_codes import Exit
from trilith.cli.admin.progress import progress
from trilith.cluster.admin.errors import AdminTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cli.admin.progress import Step
    from trilith.cluster.admin.client import AdminClient

T = TypeVar("T")

# What is over by then is not asked about.
_LOOK_S = 0.5
_ANSWER_S = 1.0


class _Call(Generic[T]):
    """A call under way in a thread of its own, so that this one hears Ctrl-C."""

    def __init__(self, call: Callable[[], T]) -> None:
        self._call = call
        self._answer: list[T] = []
        self._error: BaseException | None = None
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="operation", daemon=True)
        self._has_begun = False

    def begin(self) -> None:
        """Again: no effect."""
        if not self._has_begun:
            self._has_begun = True
            self._thread.start()

    def wait(self, timeout_s: float) -> bool:
        """Whether it has ended."""
        return self._ended.wait(timeout_s)

    def answer(self) -> T:
        """What came of it, once it has ended."""
        if self._error is not None:
            raise self._error
        return self._answer[0]

    def _run(self) -> None:
        try:
            self._answer.append(self._call())
        except BaseException as error:  # noqa: BLE001  # raised by answer()
            self._error = error
        finally:
            self._ended.set()


def operate(job: AdminClient, name: str, what: str, do: Callable[[], T]) -> T:
    """Run an operation of a job, and say what it waits for.

    name: as the job's status has it. what: the command does, for people. Ctrl-C asks a person whether to cancel
    it; where it is left going, the command ends with 130. Raises what the operation does.
    """
    call = _Call(do)
    while True:
        try:
            call.begin()
            with progress(what) as step:
                while not call.wait(_LOOK_S):
                    _look(job, name, what, step)
            return call.answer()
        except KeyboardInterrupt:
            if not _is_cancelled(job, name):
                raise typer.Exit(Exit.INTERRUPTED) from None


def _look(job: AdminClient, name: str, what: str, step: Step) -> None:
    try:
        found = [one for one in job.status(within_s=_ANSWER_S).operations if one.name == name]
    except AdminTimeoutError:
        step(f"{what}: the job does not answer")
        return
    except PsError:
        return  # the operation's own call tells
    waits_for = next((one.waits_for for one in found), None)
    step(f"{what}: waits for {waits_for}" if waits_for else what)


def _is_cancelled(job: AdminClient, name: str) -> bool:
    """Whether to wait on, for an operation that was cancelled or that cannot be."""
    left = f"{name} goes on in the job: see ps-admin status; to cancel it, run ps-admin cancel {shlex.quote(name)}"
    try:
        if is_attended() and typer.confirm(f"\nCancel {name}? (no: leave it going)", err=True):
            with progress("cancelling"):
                job.cancel(name)
            return True
    except (typer.Abort, KeyboardInterrupt):
        pass
    except PsError as error:
        typer.echo(f"{error}; waiting for it (Ctrl-C again to leave)", err=True)
        return True
    typer.echo(left, err=True)
    return False
