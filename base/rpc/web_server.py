"""A small web server for pages that operators and Prometheus read: few connections at once, of which a new one ends the oldest."""

from __future__ import annotations

import logging
import socket
import ssl
import threading
from contextlib import suppress
from pathlib import Path
from socketserver import TCPServer, ThreadingMixIn
from typing import TYPE_CHECKING, Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from trilith.base.errors import SpecError
from trilith.base.watched_files import WatchedFiles

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication

    from trilith.base.rpc.tls import Tls

logger = logging.getLogger(__name__)

# Each has a thread, and whoever opened it may say nothing, or a letter a minute.
_MOST_CONNECTIONS = 32
_SILENCE_S = 10.0
# After a connection that could not be taken, as where all files of the process are open.
_PAUSE_S = 0.1


class WebServer:
    """Serves a WSGI application in threads of its own, until close()."""

    def __init__(
        self,
        host: str,
        port: int,
        app: WSGIApplication,
        tls: Tls | None = None,
        *,
        shares_port: bool = False,
    ) -> None:
        """port: 0: any that is free. tls: its certificates are files. shares_port: see GrpcSettings. Raises OSError where the address cannot be had,
        SpecError for a certificate that cannot be used.
        """
        certificates = None if tls is None else Certificates(tls)
        kind = _ServerV6 if ":" in host else _Server
        self._server = kind((host.strip("[]"), port), _Handler, shares_port=shares_port)
        self._server.certificates = certificates
        self._server.set_app(app)
        self.port: int = self._server.server_port
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._accept, name="web", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, at once. Answers under way are sent. Idempotent."""
        self._closed.set()
        with suppress(OSError):
            self._server.socket.shutdown(socket.SHUT_RDWR)  # wakes who accepts
        self._thread.join()
        self._server.server_close()

    def _accept(self) -> None:
        """Unlike serve_forever(), this looks at nothing while nobody comes."""
        while not self._closed.is_set():
            try:
                request, address = self._server.get_request()
            except OSError:
                self._closed.wait(_PAUSE_S)
                continue
            try:
                self._server.process_request(request, address)
            except RuntimeError as error:  # no thread can be started
                logger.debug("a reader was turned away: %s", error)
                self._server.shutdown_request(request)


class Certificates:
    """A server's end of TLS; its files are read again at the next connection after they have changed."""

    def __init__(self, tls: Tls) -> None:
        if not isinstance(tls.cert, Path) or not isinstance(tls.key, Path):
            raise SpecError(
                "a server with TLS needs a certificate and its key, as files; give both"
            )
        self._cert, self._key, self._ca = tls.cert, tls.key, tls.ca
        self._files = WatchedFiles([one for one in (*self._pair, tls.ca) if isinstance(one, Path)])
        self._reading = threading.Lock()
        try:
            self._context = self._read()
        except (OSError, ValueError) as error:
            raise SpecError(f"the certificate {tls.cert} cannot be used: {error}") from error

    @property
    def _pair(self) -> tuple[Path, Path]:
        return self._cert, self._key

    def current(self) -> ssl.SSLContext:
        """For the next connection."""
        with self._reading, suppress(OSError, ValueError):  # half-written: the old ones stay in use
            if self._files.have_changed():
                self._context = self._read()
        return self._context

    def _read(self) -> ssl.SSLContext:
        self._files.read()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*self._pair)
        if isinstance(self._ca, Path):
            context.load_verify_locations(self._ca)
            context.verify_mode = ssl.CERT_REQUIRED
        return context


class _Handler(WSGIRequestHandler):
    timeout = _SILENCE_S

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002  # its name in the standard library
        """Say nothing: pages are read every few seconds."""


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True
    request_queue_size = 128
    certificates: Certificates | None = None

    def __init__(self, *arguments: Any, shares_port: bool) -> None:
        self.allow_reuse_port = shares_port
        super().__init__(*arguments)
        self._lock = threading.Lock()
        self._open: dict[socket.socket, None] = {}

    def server_bind(self) -> None:
        """Listen, and ask no name server what this machine is called."""
        TCPServer.server_bind(self)
        host, self.server_port = self.server_address[:2]
        self.server_name = str(host)
        self.setup_environ()

    def process_request(self, request: Any, client_address: Any) -> None:
        """Answer a connection in a thread of its own."""
        with self._lock:
            if len(self._open) >= _MOST_CONNECTIONS:
                oldest = next(iter(self._open))
                del self._open[oldest]
                with suppress(OSError):  # it has just ended
                    oldest.shutdown(socket.SHUT_RDWR)
            self._open[request] = None
        super().process_request(request, client_address)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Answer what is asked, in the thread of the connection."""
        if self.certificates is None:
            super().finish_request(request, client_address)
            return
        request.settimeout(_SILENCE_S)
        secured = self.certificates.current().wrap_socket(request, server_side=True)
        with self._lock:
            self._open.pop(request, None)
            self._open[secured] = None
        try:
            super().finish_request(secured, client_address)
        finally:
            self.shutdown_request(secured)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._open.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Somebody hung up before the answer."""
        del request
        logger.debug("a page was not read by %s", client_address)


class _ServerV6(_Server):
    address_family = socket.AF_INET6
