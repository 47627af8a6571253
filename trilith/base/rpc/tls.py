"""TLS settings for Trilith's servers and clients."""

from __future__ import annotations

import os
import ssl
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.system import has_memory_files, memory_file

if TYPE_CHECKING:
    from collections.abc import Iterator

# The contents or the path of a PEM file.
Pem = bytes | Path


@dataclass(frozen=True, slots=True)
class Tls:
    """The TLS certificate and trusted CAs of one end of a connection.

    Args:
        cert: The certificate. A server needs one, and so does a client whose server uses mutual TLS.
        key: The certificate's private key.
        ca: The CAs for the peer. If None, a server needs no client certificate and a client uses the system's CAs.
        server_name: The name that a client expects in the server's certificate, instead of the host name.
    """

    cert: Pem | None = None
    key: Pem | None = field(default=None, repr=False)
    ca: Pem | None = None
    server_name: str | None = None

    def __post_init__(self) -> None:
        if (self.cert is None) != (self.key is None):
            raise SpecError("only one of the TLS certificate and key was given; provide both")


def ssl_context(tls: Tls, *, is_server: bool) -> ssl.SSLContext:
    """Return the context for one end of a connection without gRPC. Raises OSError for unusable PEM data."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    if is_server:  # a client would mistake a session ticket for the start of a response
        context.num_tickets = 0
    if tls.cert is not None and tls.key is not None:
        with _temporary_pem_path(tls.cert) as cert, _temporary_pem_path(tls.key) as key:
            context.load_cert_chain(cert, key)
    if tls.ca is not None:
        with _temporary_pem_path(tls.ca) as ca:
            context.load_verify_locations(ca)
        context.verify_mode = ssl.CERT_REQUIRED
    elif not is_server:
        context.load_default_certs()
    return context


@contextmanager
def _temporary_pem_path(pem: Pem) -> Iterator[str]:
    """Yield the path of a nameless file with the PEM data, because `ssl` reads keys only from files."""
    with os.fdopen(memory_file("pem"), "w+b") if has_memory_files() else TemporaryFile() as file:
        file.write(pem.read_bytes() if isinstance(pem, Path) else pem)
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"
