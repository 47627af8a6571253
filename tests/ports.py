"""Ports for servers that a test starts later, or again, and addresses where nobody answers: all of them our own."""

from __future__ import annotations

import random
import socket
from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

# Below the ports that kernels give to whoever asks for any: else one of the connections that all the
# tests of a run make could have it before the server does. Above those of Ray's workers.
_FIRST, _LAST = 20_000, 32_000


def free_port() -> int:
    """A port of the loopback that nobody listens on."""
    while True:
        port = random.SystemRandom().randint(_FIRST, _LAST)
        with socket.socket() as found:
            try:
                found.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


@cache
def _reserve_port() -> socket.socket:
    """A port that is taken as long as this process lives, and not listened on."""
    taken = socket.socket()
    taken.bind(("127.0.0.1", 0))
    return taken


def refusing_address() -> str:
    """An address that refuses every connection. It is this process's, so nobody else is ever met there."""
    return f"127.0.0.1:{_reserve_port().getsockname()[1]}"


@contextmanager
def blackhole_address() -> Iterator[str]:
    """An address to which packets get lost, as where there is no machine: those that wait for a connection are too many."""
    with socket.socket() as server, socket.socket() as waiting:
        server.bind(("127.0.0.1", 0))
        server.listen(0)
        waiting.connect(server.getsockname())
        yield f"127.0.0.1:{server.getsockname()[1]}"
