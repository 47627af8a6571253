"""An object store on the loopback that answers slowly, breaks connections off, or does not answer at all, as it is told."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Literal, Self

import fsspec
import pytest

from tests.ps.store.s3_server import BUCKET, s3_server

if TYPE_CHECKING:
    from collections.abc import Mapping

# slow: each request waits. silent: none is answered, until there is another mood; then all are. broken: connections end.
Mood = Literal["well", "slow", "silent", "broken"]
TROUBLES: tuple[Mood, ...] = ("slow", "silent", "broken")
SLOW_S = 2.0
_BYTES = 1 << 16


class TroubledStore:
    """A context manager: a server of S3 behind connections with a mood.

    environment: what clients need to find it, also set for this process and those that it starts.
    """

    def __init__(self, port: int = 0) -> None:
        """port: to listen on; 0: any."""
        self._port = port
        self._mood: Mood = "well"
        self._changed = threading.Condition()
        self._resources = ExitStack()
        self.environment: Mapping[str, str] = {}

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            server = stack.enter_context(s3_server())
            host, port = server["AWS_ENDPOINT_URL"].removeprefix("http://").split(":")
            self._server = host, int(port)
            self._listener = stack.enter_context(socket.create_server(("127.0.0.1", self._port)))
            here = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
            self.environment = {**server, "AWS_ENDPOINT_URL": here}
            patch = stack.enter_context(pytest.MonkeyPatch.context())
            for key, value in self.environment.items():
                patch.setenv(key, value)
            stack.callback(self.set_mode, "broken")  # whoever waits is let go
            threading.Thread(target=self._listen, daemon=True).start()
            fsspec.filesystem("s3", skip_instance_cache=True).mkdir(BUCKET)
            self._resources = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def set_mode(self, mood: Mood) -> None:
        """Change the mood, for connections that are there as well."""
        with self._changed:
            self._mood = mood
            self._changed.notify_all()

    def _listen(self) -> None:
        with suppress(OSError):  # closed at the end
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._connect, args=(client,), daemon=True).start()

    def _connect(self, client: socket.socket) -> None:
        with client, suppress(OSError), socket.create_connection(self._server) as server:
            answers = threading.Thread(target=_forward, args=(server, client), daemon=True)
            answers.start()
            while data := client.recv(_BYTES):
                if not self._wait_to_forward():
                    break
                server.sendall(data)
            for connection in (client, server):
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            answers.join()

    def _wait_to_forward(self) -> bool:
        """Wait as the mood is; whether the connection goes on."""
        with self._changed:
            if self._mood == "slow":
                self._changed.wait_for(lambda: self._mood != "slow", SLOW_S)
            self._changed.wait_for(lambda: self._mood != "silent")
            return self._mood != "broken"


def _forward(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(_BYTES):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
