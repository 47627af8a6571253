"""Has answering processes forked by serving.multiprocess.fork_server, which it starts, and starts again when it has died."""

from __future__ import annotations

import logging
import sys
import threading
from typing import TYPE_CHECKING

from trilith.base.forking import start_fork_server
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.early_fork import ForkedProcess, take_forked
from trilith.serving.multiprocess.process_messages import Failed

if TYPE_CHECKING:
    import socket
    import subprocess

    from trilith.base.process_channel import ProcessChannel
    from trilith.serving.multiprocess.answering import AnsweringSpec

    _Process = subprocess.Popen[bytes] | ForkedProcess

logger = logging.getLogger(__name__)

# A fork takes milliseconds. A process that has not answered by then hangs.
_HUNG_S = 5.0


class ForkClient:
    """Starts answering processes, by a process of its own that is started again when it has died. Thread-safe."""

    def __init__(self, spec: AnsweringSpec) -> None:
        self._spec = spec
        self._asking = threading.Lock()
        self._channel: ProcessChannel | None = None
        self._process: _Process | None = None
        self._stopped = False

    @property
    def pid(self) -> int | None:
        """Of the process that forks the others; None: another one is about to be started."""
        process = self._process
        return None if process is None or process.poll() is not None else process.pid

    def fork(self, end: socket.socket) -> int:
        """Start a process that answers. end: of a channel to it. Returns its number.

        Raises ServerStartError, with what the operator can do.
        """
        with self._asking:
            channel = self._channel or self._begin()
            hangs = threading.Timer(_HUNG_S, self._kill)
            hangs.daemon = True
            hangs.start()
            try:
                channel.send(None, [end.fileno()])
                pid: int = channel.receive()[0]
            except (OSError, EOFError) as error:
                self._forget()
                raise ServerStartError(
                    "the process that starts answering processes has died, or did not answer"
                ) from error
            finally:
                hangs.cancel()
            return pid

    def stop(self) -> None:
        """End the process, if there is one. Nothing is forked any more."""
        self._stopped = True
        self._kill()  # whoever waits for it gives up
        with self._asking:
            self._forget()

    def _begin(self) -> ProcessChannel:
        self._process, channel = take_forked() or start_fork_server(
            "trilith.serving.multiprocess.fork_server"
        )
        self._channel = channel
        if self._stopped:
            self._kill()
        try:
            channel.send(sys.path)
            channel.send(self._spec)
            answer = channel.receive()[0]
        except (OSError, EOFError) as error:
            answer = Failed(f"their process ended at once ({error})")
        except Exception as error:  # noqa: BLE001  # whatever pickle raises for what it cannot take
            answer = Failed(f"{type(error).__name__}: {error}")
        if isinstance(answer, Failed):
            self._forget()
            raise ServerStartError(
                f"answering processes cannot begin: {answer.reason}. Functions of your own that features call must be in "
                "a module, not in the script that is run; serve.processes: 1 takes them as they are"
            )
        threading.Thread(
            target=self._replace, args=(self._process,), name="fork-server", daemon=True
        ).start()
        return channel

    def _replace(self, process: _Process) -> None:
        """Have another process there as soon as this one has died: whoever needs it next would wait for seconds."""
        process.wait()
        with self._asking:
            if self._stopped or self._process is not process:
                return
            logger.warning("the process that starts answering processes has died; starting another")
            self._forget()
            try:
                self._begin()
            except ServerStartError as error:
                logger.warning("%s; the next start tries again", error)

    def _forget(self) -> None:
        if self._channel is not None:
            self._channel.end()
            self._channel = None
        self._kill()

    def _kill(self) -> None:
        process = self._process
        if process is not None:
            process.kill()
            process.wait()
