"""The gRPC server of a job's admin service: on loopback, or with a token and TLS."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.rpc.addresses import is_loopback
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.listening import PortUnavailableError
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin import admin_pb2_grpc as pb_grpc
from trilith.cluster.admin.errors import AdminStartError
from trilith.cluster.admin.service import MOST_OPERATIONS, AdminService
from trilith.job.operator_sections import AdminSection

if TYPE_CHECKING:
    from typing import Self

    from trilith.cluster.admin.target import AdminTarget

SERVICE = pb.DESCRIPTOR.services_by_name["Admin"].full_name

# For the operations under way, and as many for calls that read the status or cancel one.
_THREADS = 2 * MOST_OPERATIONS
_MOST_CALLS = 64
_LONGEST_REQUEST_BYTES = 1 << 20

_NOT_STARTED = "the admin service is not started; call start() first"

# How long a stop waits for calls under way.
_GRACE_S = 1.0


class AdminServer:
    """A job's admin service in this process. Start and stop it from one thread."""

    def __init__(self, target: AdminTarget, settings: AdminSection | None = None) -> None:
        """Raises SpecError for settings that would let anybody operate the job."""
        self.settings = settings or AdminSection()
        check_settings(self.settings)
        service = AdminService(target)
        self._server = GrpcServer(
            SERVICE,
            GrpcSettings(
                self.settings.host,
                self.settings.port,
                _THREADS,
                _MOST_CALLS,
                _LONGEST_REQUEST_BYTES,
                self.settings.tls,
                self.settings.tokens,
            ),
            lambda server: pb_grpc.add_AdminServicer_to_server(service, server),
        )

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    @property
    def port(self) -> int:
        """The port it listens on. Raises AdminStartError before start."""
        if self._server.port is None:
            raise AdminStartError(_NOT_STARTED)
        return self._server.port

    @property
    def address(self) -> str:
        """host:port for ps-admin; the machine's name if the service listens on all addresses."""
        if self._server.port is None:
            raise AdminStartError(_NOT_STARTED)
        return self._server.address

    def start(self) -> None:
        """Listen. Raises AdminStartError if the address or the certificate cannot be used."""
        try:
            self._server.start()
        except PortUnavailableError as error:
            raise AdminStartError(
                f"the admin service's address {error}; give it another port, or 0 for any free one"
            ) from error
        self._server.health.announce(serving=True)

    def stop(self, grace_s: float = _GRACE_S) -> None:
        """Refuse new calls; let those under way finish within grace_s. Idempotent, also before start."""
        self._server.stop(grace_s)


def check_settings(settings: AdminSection) -> None:
    """Raise SpecError, with what to set, if settings would let a stranger operate the job."""
    if not settings.host:
        raise SpecError(
            "the admin service's host is empty; set 127.0.0.1 to be reached from this machine"
        )
    if not 0 <= settings.port <= 65_535:
        raise SpecError(
            f"the admin service's port is {settings.port}; set 0 (any free one) to 65535"
        )
    if is_loopback(settings.host):
        return
    missing = [
        what
        for what, value in (
            ("a token", settings.tokens),
            ("a TLS certificate with its key", settings.tls),
        )
        if not value
    ]
    if missing:
        raise SpecError(
            f"the admin service can roll the job back, so on {settings.host}, which other machines "
            f"reach, it needs a token and TLS; set {' and '.join(missing)}, or listen on 127.0.0.1"
        )
