"""The gRPC server of a job's admin service. Every call needs a token, and non-loopback addresses also need TLS."""

from __future__ import annotations

import secrets
from contextlib import ExitStack
from typing import TYPE_CHECKING

from trilith.base.contexts import StartStopContext
from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import is_loopback
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.listening import PortUnavailableError
from trilith.base.rpc.tokens import TokenSource
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin import admin_pb2_grpc as pb_grpc
from trilith.cluster.admin.errors import AdminStartError
from trilith.cluster.admin.secret import share_with_own_account
from trilith.cluster.admin.service import MOST_OPERATIONS, AdminService
from trilith.job.schema.operator_sections import AdminSection

if TYPE_CHECKING:
    from trilith.cluster.admin.job_target import JobTarget

SERVICE = pb.DESCRIPTOR.services_by_name["Admin"].full_name

# Half for running operations, and half for status and cancel calls.
_THREADS = 2 * MOST_OPERATIONS
_MOST_CALLS = 64
_LONGEST_REQUEST_BYTES = 1 << 20

_NOT_STARTED = "the admin service is not started; call start() first"

# How long stop() waits for calls in flight.
_GRACE_S = 1.0


class AdminServer(StartStopContext):
    """The server of a job's admin service. Start and stop it from the same thread."""

    def __init__(
        self, target: JobTarget, settings: AdminSection | None = None, secret: str | None = None
    ) -> None:
        """Create the server. Raises SpecError if the settings would expose the job without protection.

        secret: The token to require if the settings list none (cluster.admin.secret). Default: a new one.
        """
        self.settings = settings or AdminSection()
        check_admin_settings(self.settings)
        # The token that the service requires, or None if it requires those of the settings.
        self.secret = None if self.settings.tokens else secret or secrets.token_hex(16)
        self._secret_file = ExitStack()

        service = AdminService(target)
        self._server = GrpcServer(
            SERVICE,
            GrpcSettings(
                host=self.settings.host,
                port=self.settings.port,
                threads=_THREADS,
                max_calls=_MOST_CALLS,
                max_message_bytes=_LONGEST_REQUEST_BYTES,
                tls=self.settings.tls,
                tokens=self.settings.tokens or (TokenSource(self.secret),),
            ),
            lambda server: pb_grpc.add_AdminServicer_to_server(service, server),
        )

    @property
    def port(self) -> int:
        """The listening port. Raises AdminStartError before start()."""
        if self._server.port is None:
            raise AdminStartError(_NOT_STARTED)
        return self._server.port

    @property
    def address(self) -> str:
        """The host:port that ps-admin connects to. The host is the machine's name if bound to all addresses."""
        if self._server.port is None:
            raise AdminStartError(_NOT_STARTED)
        return self._server.address

    def start(self) -> None:
        """Start listening. Raises AdminStartError if the address or certificate is unusable."""
        try:
            self._server.start()
        except PortUnavailableError as error:
            raise AdminStartError(
                f"the admin service's address {error}; give it another port, or 0 for any free one"
            ) from error
        if self.secret is not None:
            self._secret_file.enter_context(share_with_own_account(self.address, self.secret))
        self._server.health.set_serving(serving=True)

    def stop(self, grace_s: float = _GRACE_S) -> None:
        """Reject new calls and wait up to grace_s for calls in flight. Safe to call at any time."""
        self._server.stop(grace_s)
        self._secret_file.close()


def check_admin_settings(settings: AdminSection) -> None:
    """Raise SpecError if the address is invalid, or is not loopback and lacks a token or TLS."""
    if not settings.host:
        raise SpecError(
            "the admin service's host is empty; set it to 127.0.0.1 for access from this machine only"
        )
    if not 0 <= settings.port <= 65_535:
        raise SpecError(
            f"the admin service's port is {settings.port}; use 1 to 65535, or 0 for any free port"
        )
    if is_loopback(settings.host):
        return

    missing = []
    if not settings.tokens:
        missing.append("a token")
    if not settings.tls:
        missing.append("a TLS certificate with its key")
    if missing:
        raise SpecError(
            f"the admin service needs a token and TLS on {settings.host}, because other machines could "
            f"reach it and roll the job back; set {' and '.join(missing)}, or listen on 127.0.0.1"
        )
