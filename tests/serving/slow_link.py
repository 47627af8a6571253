"""A TCP proxy on loopback that can hold back a server's responses."""

from __future__ import annotations

import socket
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def slow_link(target: str) -> Iterator[tuple[str, threading.Event]]:
    """Yield the proxy's address and an event. While the event is clear, requests pass and responses wait."""
    host, _, port = target.rpartition(":")
    passing, sockets = threading.Event(), list[socket.socket]()
    passing.set()

    def copy(source: socket.socket, sink: socket.socket, *, may_wait: bool) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if may_wait:
                    passing.wait()
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def accept() -> None:
        with suppress(OSError):
            while True:
                client = listener.accept()[0]
                sockets.append(client)
                server = socket.create_connection((host, int(port)))
                sockets.append(server)
                for ends, may_wait in (((client, server), False), ((server, client), True)):
                    options = {"may_wait": may_wait}
                    threading.Thread(target=copy, args=ends, kwargs=options, daemon=True).start()

    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=accept, daemon=True).start()
    try:
        yield f"127.0.0.1:{listener.getsockname()[1]}", passing
    finally:
        passing.set()
        for connection in (listener, *sockets):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()
