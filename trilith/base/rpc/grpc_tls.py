"""Apply TLS settings to gRPC servers and channels.

A server reloads changed files at the next connection (base.rpc.tls_files). A client reads its files once, when it
connects.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.errors import SpecError
from trilith.base.rpc.tls_files import ServerTlsFiles
from trilith.base.rpc.tracing import add_channel_tracing

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.rpc.tls import Tls


def server_credentials(tls: Tls) -> grpc.ServerCredentials:
    """Return gRPC server credentials. Raises SpecError if the certificate is missing or unreadable."""
    files = ServerTlsFiles(tls)
    reload_lock = threading.Lock()

    def configuration() -> Any:
        current: Any = files.current
        return grpc.ssl_server_certificate_configuration([(current.key, current.cert)], current.ca)

    def reload_if_changed() -> Any:
        """Return the reloaded certificates if their files have changed, or None to keep the current ones."""
        with reload_lock:
            return configuration() if files.reload() else None

    return grpc.dynamic_ssl_server_credentials(
        configuration(),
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
