"""The short-lived child process that runs a user's PyTorch module for its parent (base.module_calls)."""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
import traceback
from contextlib import contextmanager, suppress
from typing import IO, TYPE_CHECKING, NamedTuple, cast

from trilith.base.collector import skip_needless_collections
from trilith.base.errors import OperationalError, TrilithError
from trilith.base.job_code.pinning import pin_code, pinned_code
from trilith.base.log_format import configure_logging

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# The calls of one check follow each other within this time. A new child needs seconds to import PyTorch.
_IDLE_S = 10.0


class ModuleProcessError(OperationalError):
    """The child process did not finish a call.

    This is no ModelError, because the check of a change would take that for a stored model that cannot be run.
    """


class _Reply(NamedTuple):
    result: object = None
    error: TrilithError | None = None


class ModuleProcess:
    """Runs calls in a child process, which starts at the first call and ends when it is idle. Thread-safe."""

    def __init__(self, idle_s: float = _IDLE_S) -> None:
        self._idle_s = idle_s
        # This lock guards all other attributes, and is held during a call.
        self._lock = threading.RLock()
        self._process: subprocess.Popen[bytes] | None = None
        self._keepers = 0
        self._timer: threading.Timer | None = None

    def call[**P, R](self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Return a call's result, or raise its TrilithError. Raises ModuleProcessError for any other failure."""
        request = pickle.dumps((function, args, kwargs))
        with self.kept(), self._lock:
            try:
                reply = self._exchange(request)
            except (OSError, EOFError, pickle.UnpicklingError) as error:
                raise self._failure(error) from error

        if reply.error is not None:
            raise reply.error
        return cast("R", reply.result)

    @contextmanager
    def kept(self) -> Iterator[None]:
        """Keep the child running during a block. This does not start it."""
        with self._lock:
            self._keepers += 1
            self._cancel_timer()
        try:
            yield
        finally:
            with self._lock:
                self._keepers -= 1
                if not self._keepers and self._process is not None:
                    self._timer = threading.Timer(self._idle_s, self._stop_unless_kept)
                    self._timer.daemon = True
                    self._timer.start()

    def stop(self) -> None:
        """End the child, if it runs. A later call starts another."""
        with self._lock:
            self._cancel_timer()
            process = self._process
            self._process = None
            if process is not None:
                with suppress(BrokenPipeError), process:  # this closes the pipes and waits
                    process.kill()

    def _stop_unless_kept(self) -> None:
        with self._lock:
            if not self._keepers:
                self.stop()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _exchange(self, request: bytes) -> _Reply:
        if self._process is not None and self._process.poll() is not None:
            self.stop()  # it has died while it was idle

        if self._process is None:
            self._process = subprocess.Popen(  # noqa: S603  # this module
                [sys.executable, "-P", "-c", f"from {__name__} import main; main()"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            )
            _send(cast("IO[bytes]", self._process.stdin), pinned_code())

        _send(cast("IO[bytes]", self._process.stdin), request)
        reply: _Reply = pickle.load(cast("IO[bytes]", self._process.stdout))  # noqa: S301  # from main()
        return reply

    def _failure(self, error: Exception) -> ModuleProcessError:
        """Stop a child that has not replied, and return an error with the cause."""
        process = self._process
        self.stop()
        why = (
            f"cannot start ({error})"
            if process is None
            else f"exited with code {process.returncode}"
        )
        return ModuleProcessError(
            f"the process that checks the PyTorch module {why}; check the free memory and the logs of "
            "the coordinator's machine, and try again"
        )


def _send(pipe: IO[bytes], message: object) -> None:
    pipe.write(pickle.dumps(message))
    pipe.flush()


def _run(request: bytes) -> _Reply:
    try:
        function, args, kwargs = pickle.loads(request)  # noqa: S301  # from the parent
        return _Reply(result=function(*args, **kwargs))
    except TrilithError as error:
        return _Reply(error=error)
    except Exception as error:  # noqa: BLE001  # the parent raises it
        failure = ModuleProcessError(f"the check of the PyTorch module failed: {error!r}")
        failure.add_note(traceback.format_exc())
        return _Reply(error=failure)


def main() -> None:
    """Run the calls on standard input until it closes, as it does when the parent dies."""
    skip_needless_collections()
    configure_logging()

    # The module may print or read, so the pipes move away from the standard streams.
    with (
        os.fdopen(os.dup(0), "rb") as requests,
        os.fdopen(os.dup(1), "wb") as replies,
        suppress(EOFError),
    ):
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(2, 1)

        pin_code(pickle.load(requests))  # noqa: S301  # from the parent
        while True:
            _send(replies, _run(pickle.load(requests)))  # noqa: S301
