"""Apply TLS settings to gRPC servers and channels.

A server reloads changed files at the next connection, and keeps the old ones while the new ones do not
match, such as midway through a copy. A client reads its files once, when it connects.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import SpecError
from trilith.base.rpc.tracing import add_channel_tracing
from trilith.base.watched_files import WatchedFiles

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.rpc.tls import Tls


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return gRPC server credentials. Raises SpecError if the certificate is missing or unreadable."""
    if tls.cert is None or tls.key is None:
        raise SpecError("a TLS server needs a certificate and its key; provide both")
    sources = [tls.cert, tls.key] if tls.ca is None else [tls.cert, tls.key, tls.ca]
    files = WatchedFiles([pem for pem in sources if isinstance(pem, Path)])
    reload_lock = threading.Lock()

    def load_certificate() -> Any:
        contents = iter(files.read())  # those of the sources that are paths, in order
        cert, key, *authorities = [
            next(contents) if isinstance(pem, Path) else pem for pem in sources
        ]
        ca = authorities[0] if authorities else None
        return grpc.ssl_server_certificate_configuration([(key, cert)], ca)

    def reload_if_changed() -> Any:
        """Return the reloaded certificate if its files have changed, or None to keep the current one."""
        with reload_lock:
            return load_certificate() if files.have_changed() else None

    return grpc.dynamic_ssl_server_credentials(
        _read_or_raise(load_certificate),
        reload_if_changed,
        require_client_authentication=tls.ca is not None,
    )


def open_channel(
    target: str, tls: Tls | None, options: Sequence[tuple[str, Any]] = ()
) -> grpc.Channel:
    """Open a lazily connecting channel to host:port, which is unencrypted if `tls` is None.

    Raises SpecError if a TLS file cannot be read.
    """
    if tls is None:
        return add_channel_tracing(grpc.insecure_channel(target, options))
    ca, key, cert = (
        _read_or_raise(pem.read_bytes) if isinstance(pem, Path) else pem
        for pem in (tls.ca, tls.key, tls.cert)
    )
    if tls.server_name is not None:
        options = (*options, ("grpc.ssl_target_name_override", tls.server_name))
    credentials = grpc.ssl_channel_credentials(ca, key, cert)
    return add_channel_tracing(grpc.secure_channel(target, credentials, options))


def _read_or_raise(read: Any) -> Any:
    try:
        return read()
    except OSError as error:
        raise SpecError(f"cannot read {error.filename} ({error.strerror})") from error
