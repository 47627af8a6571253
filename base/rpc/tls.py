"""TLS: one way for every server and client of ours, on the way to a job and between its processes.

Servers read their files again at the next connection after these have changed; while the new ones do not belong
together, as between two copies, the old ones stay in use. A client reads them when it connects first.
"""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import SpecError
from trilith.base.rpc.tracing import traced
from trilith.base.watched_files import WatchedFiles

if TYPE_CHECKING:
    from collections.abc import Sequence

# The text of a PEM file, or where it is.
Pem = bytes | Path


@dataclass(frozen=True, slots=True)
class Tls:
    """What one end of a connection shows, and whom it trusts.

    cert, key: a server has both; a client where the server asks for them. ca: the authorities that sign certificates
    of the other end. None: at a server, its clients need none; at a client, those that this machine trusts.
    server_name: what a client looks for in a server's certificate instead of the host it calls.
    """

    cert: Pem | None = None
    key: Pem | None = field(default=None, repr=False)
    ca: Pem | None = None
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise SpecError("TLS has a certificate or a key only; give both")


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """What a port is opened with. Raises SpecError for a file that cannot be read, and without a certificate."""
    if tls.cert is None or tls.key is None:
        raise SpecError("a server with TLS needs a certificate and its key; give both")
    given = [tls.cert, tls.key] if tls.ca is None else [tls.cert, tls.key, tls.ca]
    files = WatchedFiles([one for one in given if isinstance(one, Path)])
    reading = threading.Lock()

    def read() -> Any:
        contents = iter(files.read())
        pem = [next(contents) if isinstance(one, Path) else one for one in given]
        authorities = pem[2] if len(pem) > 2 else None
        return grpc.ssl_server_certificate_configuration([(pem[1], pem[0])], authorities)

    def read_again() -> Any:
        """At each connection. None: as before, and so it is for gRPC where this raises."""
        with reading:
            return read() if files.have_changed() else None

    return grpc.dynamic_ssl_server_credentials(
        _readable(read), read_again, require_client_authentication=tls.ca is not None
    )


def open_channel(
    target: str, tls: Tls | None, options: Sequence[tuple[str, Any]] = ()
) -> grpc.Channel:
    """A connection to host:port, made with the first call. tls: None: plain text.

    Raises SpecError for a file that cannot be read.
    """
    if tls is None:
        return traced(grpc.insecure_channel(target, options))
    ca, key, cert = (
        _readable(one.read_bytes) if isinstance(one, Path) else one
        for one in (tls.ca, tls.key, tls.cert)
    )
    if tls.server_name is not None:
        options = (*options, ("grpc.ssl_target_name_override", tls.server_name))
    credentials = grpc.ssl_channel_credentials(ca, key, cert)
    return traced(grpc.secure_channel(target, credentials, options))


def _readable(read: Any) -> Any:
    try:
        return read()
    except OSError as error:
        raise SpecError(f"{error.filename} cannot be read ({error.strerror})") from error
