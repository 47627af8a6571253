"""TLS of a server of ours and its clients: who trusts whom, and certificates that are replaced while it runs."""

from __future__ import annotations

import ssl
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.certificates import Authority
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.base.rpc import web
from trilith.base.rpc.certificates import internal_client_tls, make_job_certificate
from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.grpc_tls import open_channel, server_credentials
from trilith.base.rpc.tls import Tls, ssl_context
from trilith.base.rpc.web_server import WebServer

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.system

DEADLINE_S = 60.0


@contextmanager
def serving(tls: Tls) -> Iterator[str]:
    """A server with nothing but health."""
    server = GrpcServer(
        "trilith.test.Nothing", GrpcSettings("127.0.0.1", 0, 2, 8, 1_000, tls), lambda _: None
    )
    server.start()
    try:
        yield server.address
    finally:
        server.stop(0.0)


def is_responding(address: str, tls: Tls | None) -> bool:
    with open_channel(address, tls) as channel:
        stub: Any = health_pb2_grpc.HealthStub(channel)
        try:
            stub.Check(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S)
        except grpc.RpcError as error:
            call: Any = error
            assert call.code() is grpc.StatusCode.UNAVAILABLE, call.details()
            return False
        return True


def test_clients_and_servers_each_trust_their_configured_ca(tmp_path: Path) -> None:
    ours, others = Authority(tmp_path, "ours"), Authority(tmp_path, "others")
    server, client, stranger = ours.sign("server"), ours.sign("client"), others.sign("stranger")
    with serving(Tls(*server)) as address:
        assert is_responding(address, Tls(ca=ours.cert))
        assert not is_responding(address, Tls(ca=others.cert))
        assert not is_responding(address, None)
    with serving(Tls(*server, ca=ours.cert)) as address:
        assert is_responding(address, Tls(*client, ca=ours.cert))
        assert not is_responding(address, Tls(*stranger, ca=ours.cert))
        assert not is_responding(address, Tls(ca=ours.cert))


def test_rotated_certificate_and_key_are_used_once_they_match(tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    cert, key = old.sign("server")
    with serving(Tls(cert, key)) as address:
        renewed_cert, renewed_key = new.sign("renewed")
        renewed_cert.replace(cert)
        assert is_responding(address, Tls(ca=old.cert))  # the new certificate with the old key
        renewed_key.replace(key)
        assert is_responding(address, Tls(ca=new.cert))
        assert not is_responding(address, Tls(ca=old.cert))
        cert.unlink()
        assert is_responding(address, Tls(ca=new.cert))


@contextmanager
def serving_http(tls: Tls) -> Iterator[str]:
    server = WebServer("127.0.0.1", 0, lambda _: web.Response(), tls)
    try:
        yield f"127.0.0.1:{server.port}"
    finally:
        server.close()


def is_responding_over_http(address: str, tls: Tls) -> bool:
    context = ssl_context(tls, is_server=False)
    with closing(HTTPSConnection(address, timeout=DEADLINE_S, context=context)) as connection:
        try:
            connection.request("GET", "/")
            return connection.getresponse().status == 200
        except ssl.SSLError, ConnectionError:
            return False


@pytest.mark.parametrize("spoil", [Path.unlink, lambda file: file.write_text("")])
@pytest.mark.parametrize(
    ("serve", "responds"), [(serving, is_responding), (serving_http, is_responding_over_http)]
)
def test_client_cas_reload_on_their_own_and_an_unusable_file_admits_nobody(
    tmp_path: Path, serve, responds, spoil
) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    cert, key = old.sign("server")
    old_client = Tls(*old.sign("old-client"), ca=old.cert)
    new_client = Tls(*new.sign("new-client"), ca=old.cert)
    clients = tmp_path / "clients.crt"
    clients.write_bytes(old.cert.read_bytes())

    with serve(Tls(cert, key, clients)) as address:
        assert responds(address, old_client)
        spoil(key)  # the server keeps its certificate
        spoil(clients)
        assert not responds(address, old_client)
        assert not responds(address, Tls(ca=old.cert))

        clients.write_bytes(new.cert.read_bytes())
        assert responds(address, new_client)
        assert not responds(address, old_client)


def test_job_reaches_its_own_servers_regardless_of_host_name(tmp_path: Path) -> None:
    server = Authority(tmp_path).sign("server", host="*.ranker.example")
    for tls in (Tls(*server), Tls(*server, ca=server[0])):
        with serving(tls) as address:
            assert is_responding(address, internal_client_tls(tls))
    assert internal_client_tls(None) is None


def test_processes_of_a_job_trust_only_each_other(tmp_path: Path) -> None:
    ours, others = (make_job_certificate(SystemClock().now_us()) for _ in range(2))
    with serving(ours) as address:
        assert is_responding(address, ours)
        assert not is_responding(address, others)
        assert not is_responding(address, Tls(ca=ours.ca, server_name=ours.server_name))


def test_incomplete_certificate_pair_and_missing_files_are_errors(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="provide both"):
        Tls(cert=tmp_path / "cert.pem")
    with pytest.raises(SpecError, match="provide both"):
        server_credentials(Tls(ca=tmp_path / "ca.pem"))
    absent = tmp_path / "absent.pem"
    for use in (
        lambda: server_credentials(Tls(absent, absent)),
        lambda: internal_client_tls(Tls(absent, absent)),
    ):
        with pytest.raises(SpecError, match=r"cannot read .*absent\.pem"):
            use()
    with pytest.raises(SpecError, match=r"cannot read .*absent\.pem"):
        open_channel("127.0.0.1:1", Tls(ca=absent))
