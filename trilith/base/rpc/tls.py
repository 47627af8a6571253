"""TLS settings for Trilith's servers and clients.

A gRPC server reloads changed files at the next connection, and keeps the old ones while the new ones do not
match, such as midway through a copy. A client reads its files once, when it connects.
"""

from __future__ import annotations

import os
import ssl
import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import SpecError
from trilith.base.rpc.tracing import traced
from trilith.base.system import has_memory_files, memory_file
from trilith.base.watched_files import WatchedFiles

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

# The contents or the path of a PEM file.
Pem = bytes | Path


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS certificate and trusted CAs of one end of a connection.

    cert, key: Required for a server, and for a client whose server uses mutual TLS.
    ca: The CAs for the peer. If None, a server needs no client certificate and a client uses the system's
        CAs.
    server_name: The name that a client expects in the server's certificate, instead of the host name.
    """

    cert: Pem | None = None
    key: Pem | None = field(default=None, repr=False)
    ca: Pem | None = None
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise SpecError("only one of the TLS certificate and key was given; provide both")


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return gRPC server credentials. Raises SpecError if the certificate is missing or unreadable."""
    if tls.cert is None or tls.key is None:
        raise SpecError("a TLS server needs a certificate and its key; provide both")
    given = [tls.cert, tls.key] if tls.ca is None else [tls.cert, tls.key, tls.ca]
    files = WatchedFiles([one for one in given if isinstance(one, Path)])
    reading = threading.Lock()

    def read() -> Any:
        contents = iter(files.read())
        pem = [next(contents) if isinstance(one, Path) else one for one in given]
        authorities = pem[2] if len(pem) > 2 else None
        return grpc.ssl_server_certificate_configuration([(pem[1], pem[0])], authorities)

    def read_again() -> Any:
        """Return the reloaded certificate if its files have changed, or None to keep the current one."""
        with reading:
            return read() if files.have_changed() else None

    return grpc.dynamic_ssl_server_credentials(
        _readable(read), read_again, require_client_authentication=tls.ca is not None
    )


def open_channel(
    target: str, tls: Tls | None, options: Sequence[tuple[str, Any]] = ()
) -> grpc.Channel:
    """Open a lazily connecting channel to host:port, which is unencrypted if `tls` is None.

    Raises SpecError if a TLS file cannot be read.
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


def ssl_context(tls: Tls, *, is_server: bool) -> ssl.SSLContext:
    """Return the context for one end of a connection without gRPC. Raises OSError for unusable PEM data."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    if is_server:  # a client would mistake a session ticket for the start of a response
        context.num_tickets = 0
    if tls.cert is not None and tls.key is not None:
        with _path_of(tls.cert) as cert, _path_of(tls.key) as key:
            context.load_cert_chain(cert, key)
    if tls.ca is not None:
        with _path_of(tls.ca) as ca:
            context.load_verify_locations(ca)
        context.verify_mode = ssl.CERT_REQUIRED
    elif not is_server:
        context.load_default_certs()
    return context


@contextmanager
def _path_of(pem: Pem) -> Iterator[str]:
    """Yield the path of a nameless file with the PEM data, because `ssl` reads keys only from files."""
    with os.fdopen(memory_file("pem"), "w+b") if has_memory_files() else TemporaryFile() as file:
        file.write(pem.read_bytes() if isinstance(pem, Path) else pem)
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"


def _readable(read: Any) -> Any:
    try:
        return read()
    except OSError as error:
        raise SpecError(f"cannot read {error.filename} ({error.strerror})") from error
