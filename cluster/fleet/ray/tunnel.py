"""Carry connections through Ray to a port on another machine of the cluster, which may listen only on loopback.

The tunnel copies bytes and reads none of them. The server therefore checks tokens and certificates as it does for any
other client, and TLS stays end to end. This end is a Unix socket that only its user can open. The other end is an
actor, one for each connection, which exits with the command.
"""

from __future__ import annotations

import socket
import tempfile
import threading
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from ray.exceptions import RayError
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from trilith.base.contexts import CloseOnExit
from trilith.base.errors import PsError
from trilith.base.rpc.addresses import host_of, is_loopback
from trilith.cluster.admin.errors import AdminUnreachableError
from trilith.cluster.fleet.ray.calls import ray_error_reason
from trilith.cluster.fleet.ray.internals import draining_nodes

if TYPE_CHECKING:
    from collections.abc import Callable

    from ray.actor import ActorHandle

# Ray starts a process for the actor, which takes a second on an idle machine.
_OPEN_S = 60.0
_CONNECT_S = 5.0
_CHUNK_BYTES = 1 << 20
# How often the threads check whether the tunnel has been closed.
_POLL_S = 0.2
_DRAINING = (
    "the job's coordinator is on a draining machine, where Ray starts no connection to a loopback port; "
    "run ps-admin on that machine without --cluster, or try again when the coordinator has moved"
)


class Destination(NamedTuple):
    """A server's host:port, and the ID of the Ray node from which to connect to it."""

    address: str
    node_id: str


class Tunnel(CloseOnExit):
    """A local socket that leads to a server. Close the tunnel before the connection to Ray.

    target: The socket's address, in the syntax of gRPC.
    """

    def __init__(self, first: Destination, locate: Callable[[], Destination | None]) -> None:
        """Connect to `first`. Raises AdminUnreachableError.

        locate: Returns the current destination for each later connection, because the server may have moved.
        """
        self._locate = locate
        # The first relay starts now, so that its start does not count toward the deadline of the first call.
        self._unused_relay: ActorHandle | None = _start_relay(first)
        self._is_closed = threading.Event()

        self._folder = tempfile.TemporaryDirectory(prefix="trilith-")
        path = Path(self._folder.name, "tunnel")
        self.target = f"unix:{path}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        self._listener.listen()
        self._listener.settimeout(_POLL_S)

        self._threads: list[threading.Thread] = []
        self._acceptor = threading.Thread(target=self._accept, name="tunnel", daemon=True)
        self._acceptor.start()

    def close(self) -> None:
        # The threads must end first, because a call to Ray after its shutdown would start a new cluster.
        self._is_closed.set()
        self._acceptor.join()
        for thread in self._threads:
            thread.join()
        self._unused_relay = None
        self._listener.close()
        self._folder.cleanup()

    def _accept(self) -> None:
        while not self._is_closed.is_set():
            try:
                connection, _ = self._listener.accept()
            except TimeoutError:
                continue

            relay = self._take_relay()
            if relay is None:
                connection.close()  # the client reports the failure, and may connect again
                continue
            thread = threading.Thread(target=self._carry, args=(connection, relay), daemon=True)
            self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
            thread.start()

    def _take_relay(self) -> ActorHandle | None:
        """Return a connected relay, or None if the server cannot be reached now."""
        relay = self._unused_relay
        self._unused_relay = None
        if relay is not None:
            return relay
        with suppress(PsError, RayError):
            destination = self._locate()
            return None if destination is None else _start_relay(destination)
        return None

    def _carry(self, connection: socket.socket, relay: ActorHandle) -> None:
        """Copy bytes in both directions, until either side or the tunnel closes."""
        has_ended = threading.Event()

        def send() -> None:
            with suppress(OSError, RayError):
                while data := connection.recv(_CHUNK_BYTES):
                    self._result(relay.send.remote(data), has_ended)
            has_ended.set()

        sender = threading.Thread(target=send, daemon=True)
        with connection:
            sender.start()
            with suppress(OSError, RayError):
                while data := self._result(relay.receive.remote(), has_ended):
                    connection.sendall(data)

            has_ended.set()
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)  # this wakes the sender
            sender.join()
        with suppress(RayError):
            ray.kill(relay)

    def _result(self, call: ray.ObjectRef[bytes], has_ended: threading.Event) -> bytes:
        """Return the result of a call to a relay. Raises ConnectionError once the connection or the tunnel has ended."""
        while not (has_ended.is_set() or self._is_closed.is_set()):
            ready, _ = ray.wait([call], timeout=_POLL_S)
            if ready:
                result: bytes = ray.get(call)
                return result
        raise ConnectionAbortedError


def _start_relay(destination: Destination) -> ActorHandle:
    """Start a relay on the destination's machine, and connect it. Raises AdminUnreachableError."""
    host = host_of(destination.address)
    # Ray starts nothing on a draining machine. Another machine can stand in, except for a loopback port.
    needs_that_machine = is_loopback(host)
    affinity = NodeAffinitySchedulingStrategy(destination.node_id, soft=not needs_that_machine)
    relay: ActorHandle = _relay_class().options(scheduling_strategy=affinity).remote()
    port = int(destination.address.rpartition(":")[2])
    try:
        ray.get(relay.connect.remote(host, port), timeout=_OPEN_S)
    except RayError as error:
        ray.kill(relay)
        why = f"cannot reach the job through Ray ({ray_error_reason(error)}); try again"
        if needs_that_machine and destination.node_id in draining_nodes():
            why = _DRAINING
        raise AdminUnreachableError(destination.address, why) from error
    return relay


@cache
def _relay_class() -> Any:
    # A nested class is pickled by value, so the relay imports no Trilith and works beside a job of any release.
    class AdminRelay:
        def connect(self, host: str, port: int) -> None:
            self._socket = socket.create_connection((host, port), _CONNECT_S)
            self._socket.settimeout(None)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def send(self, data: bytes) -> None:
            self._socket.sendall(data)

        def receive(self) -> bytes:
            return self._socket.recv(_CHUNK_BYTES)

    # One thread waits in receive(), and the other sends.
    options: dict[str, Any] = {"num_cpus": 0, "max_concurrency": 2, "enable_task_events": False}
    return ray.remote(**options)(AdminRelay)
