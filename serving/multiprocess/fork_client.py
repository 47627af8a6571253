"""The client of serving.multiprocess.fork_server, which starts that process and restarts it if it dies.

The protocol (base.forking.serve_forks) has three steps:

1. The client sends sys.path, and gets no reply.
2. The client sends the job's code and a ServingProcessSpec. The server warms up, and replies with None or StartFailed.
3. For each new process, the client sends None with a socket attached. The server replies with the child's PID.

A server that `is_warming_up` has already received sys.path and an earlier spec, whose reply is still unread.
"""

from __future__ import annotations

import logging
import sys
import threading
from typing import TYPE_CHECKING

from trilith.base.forking import start_fork_server
from trilith.base.job_code.pinning import pinned_code
from trilith.base.priority import start_at_serving_priority
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.early_fork import (
    MODULE,
    ForkedProcess,
    ForkServer,
    take_fork_server,
)
from trilith.serving.multiprocess.process_messages import StartFailed

if TYPE_CHECKING:
    import socket
    import subprocess

    from trilith.base.process_channel import ProcessChannel
    from trilith.serving.multiprocess.child import ServingProcessSpec

    _Process = subprocess.Popen[bytes] | ForkedProcess

logger = logging.getLogger(__name__)

_OWN_FUNCTIONS = (
    ". Custom feature functions must be defined in an importable module, not in the main script; "
    "otherwise set serve.processes: 1"
)


class ForkClient:
    """Starts request-serving processes through a fork server, which it restarts if it dies. Thread-safe."""

    def __init__(self, spec: ServingProcessSpec) -> None:
        self._spec = spec
        # This lock is held while the server is started or a request is in flight, and guards `_channel`. Killing the server
        # needs no lock, so that the watchdog and stop() can end a wait for its reply.
        self._request_lock = threading.Lock()
        self._channel: ProcessChannel | None = None
        self._process: _Process | None = None
        self._stopped = False

    @property
    def pid(self) -> int | None:
        """The fork server's process ID, or None while it is not running."""
        process = self._process
        return None if process is None or process.poll() is not None else process.pid

    def fork(self, end: socket.socket) -> int:
        """Fork a serving process that uses the socket `end`, and return its PID. Raises ServerStartError."""
        with self._request_lock:
            channel = self._channel or self._start_fork_server()
            watchdog = threading.Timer(self._spec.config.hang_timeout_s, self._kill_fork_server)
            watchdog.daemon = True
            watchdog.start()
            try:
                channel.send(None, [end.fileno()])
                pid: int = channel.receive()[0]
            except (OSError, EOFError) as error:
                self._discard_fork_server()
                raise ServerStartError(
                    "cannot start a serving process: the fork server died or did not respond"
                ) from error
            finally:
                watchdog.cancel()
            return pid

    def stop(self) -> None:
        """Stop the fork server, if it is running. No more processes can be forked afterward."""
        self._stopped = True
        self._kill_fork_server()  # unblocks any thread that waits for a reply
        with self._request_lock:
            self._discard_fork_server()

    def _start_fork_server(self) -> ProcessChannel:
        """Take or start a fork server, and run steps 1 and 2 of the protocol. The caller holds `_request_lock`."""
        server = take_fork_server() or start_at_serving_priority(
            lambda: ForkServer(*start_fork_server(MODULE))
        )
        self._process = server.process
        self._channel = channel = server.channel
        # stop() may have run before `_process` was set, and then it missed this server.
        if self._stopped:
            self._kill_fork_server()

        try:
            if server.is_warming_up:
                channel.receive()  # the reply is ignored: if that model failed, so will this one
            else:
                channel.send(sys.path)
            channel.send(pinned_code())
            channel.send(self._spec)
            response = channel.receive()[0]
        except (OSError, EOFError) as error:
            response = StartFailed(f"the fork server exited immediately ({error})")
        except Exception as error:  # noqa: BLE001  # whatever pickle raises for what it cannot take
            response = StartFailed(f"{type(error).__name__}: {error}")

        if isinstance(response, StartFailed):
            self._discard_fork_server()
            hint = _OWN_FUNCTIONS if self._spec.features.computed else ""
            raise ServerStartError(f"cannot start the serving processes: {response.reason}{hint}")
        threading.Thread(
            target=self._restart_on_exit, args=(self._process,), name="fork-server", daemon=True
        ).start()
        return channel

    def _restart_on_exit(self, process: _Process) -> None:
        """Restart the fork server as soon as it dies, so that the next fork need not wait for seconds."""
        process.wait()
        with self._request_lock:
            if self._stopped or self._process is not process:
                return
            logger.warning("the fork server for serving processes died; starting a replacement")
            self._discard_fork_server()
            try:
                self._start_fork_server()
            except ServerStartError as error:
                logger.warning("%s; will retry when the next serving process is needed", error)

    def _discard_fork_server(self) -> None:
        if self._channel is not None:
            self._channel.shutdown()
            self._channel = None
        self._kill_fork_server()

    def _kill_fork_server(self) -> None:
        process = self._process
        if process is not None:
            process.kill()
            process.wait()
