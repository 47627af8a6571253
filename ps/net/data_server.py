"""The server through which a shard serves weights, accepts gradients and streams model updates."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

import grpc

from trilith.base.allocator import keep_freed_memory
from trilith.base.clock import SystemClock
from trilith.base.contexts import StartStopContext
from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.grpc_tls import server_credentials
from trilith.base.rpc.listening import explain_bind_failure, max_connections, raise_open_file_limit
from trilith.ps.net.connection import SERVER_OPTIONS
from trilith.ps.net.frame_server import FrameServer
from trilith.ps.net.service import DataService
from trilith.ps.net.stream_port import StreamPort

if TYPE_CHECKING:
    from trilith.base.rpc.tls import Tls
    from trilith.ps.net.data import ShardData

# Each of a job's up to 1,024 workers occupies a sleeping thread for each of its up to three connections.
# So does a replaced worker that still runs. The rest is for readers and short calls. Threads start on demand.
_MOST_THREADS = 8_192

# How long stop() waits for in-flight calls.
_GRACE_S = 0.5


class ShardDataServer(StartStopContext):
    """A gRPC server, a StreamPort and a FrameServer for one shard's data. Start and stop it from a single thread."""

    def __init__(
        self,
        data: ShardData,
        *,
        token: str,
        tls: Tls | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
    ) -> None:
        """Create a server that requires `token` on every call. Port 0 picks a free port. Raises SpecError."""
        if not token or not (token.isascii() and token.isprintable()):
            raise SpecError(
                "the data service's token must be non-empty printable ASCII, because it is sent in a "
                "header"
            )

        raise_open_file_limit()  # each worker has its own connections
        self._tls = tls
        self._host = host
        self._requested_port = port
        self._port: int | None = None

        self._threads = ThreadPoolExecutor(_MOST_THREADS, thread_name_prefix="data")
        self._server = grpc.server(
            self._threads,
            options=(
                *SERVER_OPTIONS,
                ("grpc.max_allowed_incoming_connections", max_connections()),
            ),
        )
        self._service = partial(DataService, data, token, tls)
        self._streams: StreamPort | None = None
        self._data = data
        self._frames: FrameServer | None = None

    @property
    def address(self) -> str:
        """The host:port for RemoteShard. A wildcard address is replaced by this machine's host name."""
        if self._port is None:
            raise SpecError("the data service was not started; call start() first")
        host = self._host
        if host in ("0.0.0.0", "::"):  # noqa: S104  # compared, not bound
            host = socket.gethostname()
        return join_host_port(host, self._port)

    def start(self) -> None:
        """Start listening. Raises SpecError if the address is unavailable.

        This also makes glibc keep freed memory for reuse (base.allocator).
        """
        keep_freed_memory()
        address = join_host_port(self._host, self._requested_port)
        try:
            if self._tls is None:
                self._port = self._server.add_insecure_port(address)
            else:
                self._port = self._server.add_secure_port(address, server_credentials(self._tls))
        except RuntimeError as error:
            raise SpecError(
                f"the data service's address {explain_bind_failure(self._host, self._requested_port, error)}; "
                "use another port, or 0 for any free port"
            ) from error

        self._streams = StreamPort(self._host, SystemClock())
        self._frames = FrameServer(self._data, SystemClock())
        service = self._service(self._streams, self._frames)
        self._server.add_generic_rpc_handlers((service.handlers(),))
        self._server.start()

    def stop(self, grace_s: float = _GRACE_S) -> None:
        """Reject new calls, and give in-flight calls grace_s to finish. Safe to call twice or before start().

        The process cannot exit until its server is stopped.
        """
        self._server.stop(grace_s).wait(grace_s + 1.0)
        if self._streams is not None:
            self._streams.close()
        if self._frames is not None:
            self._frames.close()
        self._threads.shutdown(wait=False, cancel_futures=True)
