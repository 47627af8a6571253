"""Reload a server's TLS files when they change.

The certificate and the clients' CAs are reloaded independently. An unusable certificate grants nothing, so the previous
one stays in use, as it must midway through a copy. An unusable CA file admits no client.
"""

from __future__ import annotations

import logging
import ssl
from dataclasses import replace
from pathlib import Path

from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.base.rpc.certificates import make_job_certificate
from trilith.base.rpc.tls import Pem, Tls, ssl_context
from trilith.base.watched_files import WatchedFiles

logger = logging.getLogger(__name__)


class ServerTlsFiles:
    """A server's TLS settings, with the current contents of its files in `current`. Not thread-safe."""

    def __init__(self, tls: Tls) -> None:
        """Read the files. Raises SpecError if there is no certificate, or if a file is unreadable."""
        if tls.cert is None or tls.key is None:
            raise SpecError("a TLS server needs a certificate and its key; provide both")
        self._identity = _PemGroup(tls.cert, tls.key)
        self._authorities = None if tls.ca is None else _PemGroup(tls.ca)
        self._ca_file = tls.ca
        self._admits_clients = True

        try:
            cert, key = self._identity.read()
            ca = None if self._authorities is None else self._authorities.read()[0]
        except OSError as error:
            raise SpecError(f"cannot read {error.filename} ({error.strerror})") from error
        self.current = Tls(cert, key, ca)

    def reload(self) -> bool:
        """Read the files that have changed, and return whether `current` has changed."""
        before = self.current
        self._reload_identity()
        if self._authorities is not None:
            self._reload_authorities(self._authorities)
        return self.current != before

    def _reload_identity(self) -> None:
        try:
            if self._identity.has_changed():
                cert, key = self._identity.read()
                ssl_context(Tls(cert, key), is_server=True)  # raises unless they match
                self.current = replace(self.current, cert=cert, key=key)
        except OSError as error:
            logger.debug("the previous certificate stays in use: %s", error)

    def _reload_authorities(self, authorities: _PemGroup) -> None:
        try:
            if self._admits_clients and not authorities.has_changed():
                return
            [ca] = authorities.read()
            ssl_context(Tls(ca=ca), is_server=True)  # raises unless it holds a certificate
        except OSError as error:
            self._admit_no_client(error)
        else:
            self._admits_clients = True
            self.current = replace(self.current, ca=ca)

    def _admit_no_client(self, error: OSError) -> None:
        if not self._admits_clients:
            return
        self._admits_clients = False
        why = "it holds no certificate" if isinstance(error, ssl.SSLError) else error.strerror
        logger.warning("no client can connect until %s is corrected: %s", self._ca_file, why)
        # gRPC keeps its previous CAs unless it gets valid new ones. Nobody has the key of this one.
        self.current = replace(self.current, ca=make_job_certificate(SystemClock().now_us()).ca)


class _PemGroup:
    """PEM data and files that are only valid together."""

    def __init__(self, *pems: Pem) -> None:
        self._pems = pems
        self._files = WatchedFiles([pem for pem in pems if isinstance(pem, Path)])

    def has_changed(self) -> bool:
        return self._files.have_changed()

    def read(self) -> list[bytes]:
        contents = iter(self._files.read())
        return [next(contents) if isinstance(pem, Path) else pem for pem in self._pems]
