"""Who may call the admin service: tokens, TLS, and settings that would let strangers in."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import grpc
import pytest

from tests.certificates import make_certificate
from tests.cluster.admin.job import DEADLINE_S, STATUS, TOKEN, RecordingJob
from trilith.base.errors import SpecError
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import TokenSource
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import AdminRefusedError, AdminStartError, AdminUnreachableError
from trilith.cluster.admin.server import AdminServer
from trilith.job.schema.operator_sections import AdminSection

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


TOKENS = (TokenSource(TOKEN),)
EVERYWHERE = "0.0.0.0"  # noqa: S104


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (AdminSection(EVERYWHERE), "set a token and a TLS certificate with its key"),
        (AdminSection("ranker-1"), "set a token and a TLS certificate with its key"),
        (AdminSection("::", tokens=TOKENS), "set a TLS certificate with its key, or listen on"),
        (AdminSection("10.0.0.1", tls=Tls(b"c", b"k")), "set a token, or listen on"),
        (AdminSection(host=""), "host is empty"),
        (AdminSection(port=70_000), "port is 70000"),
    ],
)
def test_insecure_settings_are_rejected(
    job: RecordingJob, settings: AdminSection, message: str
) -> None:
    with pytest.raises(SpecError, match=message):
        AdminServer(job, settings)


def test_repr_hides_token_and_key() -> None:
    settings = AdminSection(tokens=TOKENS, tls=Tls(b"cert", b"private"))
    assert TOKEN not in repr(settings)
    assert "private" not in repr(settings)


@pytest.mark.system
def test_a_call_without_the_token_is_rejected(job: RecordingJob) -> None:
    with AdminServer(job, AdminSection(tokens=TOKENS)) as server:
        for token, message in ((None, "none was sent"), ("wrong", "the token is wrong")):
            with (
                AdminClient(server.address, token=token, timeout_s=DEADLINE_S) as client,
                pytest.raises(AdminRefusedError, match=message),
            ):
                client.status()
        assert job.calls == []
        with AdminClient(server.address, token=TOKEN, timeout_s=DEADLINE_S) as client:
            assert client.status() == STATUS


@pytest.mark.system
def test_by_default_only_the_jobs_account_can_call_by_address(
    job: RecordingJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "owner"))
    with AdminServer(job) as server:
        [file] = (path for path in tmp_path.rglob("*") if path.is_file())
        assert file.stat().st_mode & 0o077 == 0
        with monkeypatch.context() as other_account:
            other_account.setenv("HOME", str(tmp_path / "other"))
            with (
                AdminClient(server.address, timeout_s=DEADLINE_S) as client,
                pytest.raises(AdminRefusedError, match="give --target the job's store"),
            ):
                client.status()
        assert job.calls == []
        with AdminClient(server.address, timeout_s=DEADLINE_S) as client:
            assert client.status() == STATUS
    assert not file.exists()


@pytest.mark.system
def test_client_follows_the_secret_of_a_restarted_service(job: RecordingJob) -> None:
    with AdminServer(job) as first:
        client = AdminClient(first.address, timeout_s=DEADLINE_S)
        assert client.status() == STATUS
    with client, AdminServer(job, AdminSection(port=first.port)) as second:
        assert second.secret != first.secret
        grpc.channel_ready_future(client._channel).result(DEADLINE_S)
        assert client.status() == STATUS


@pytest.mark.system
def test_configured_tokens_replace_the_generated_secret(job: RecordingJob) -> None:
    with (
        AdminServer(job, AdminSection(tokens=TOKENS), "the-stores-secret") as server,
        AdminClient(server.address, find_secret=lambda: "the-stores-secret") as client,
        pytest.raises(AdminRefusedError, match="none was sent"),
    ):
        client.status()


@pytest.mark.system
def test_non_loopback_address_requires_a_token_and_tls(job: RecordingJob, tmp_path: Path) -> None:
    cert, key = make_certificate(tmp_path)
    settings = AdminSection(EVERYWHERE, tls=Tls(cert, key), tokens=TOKENS)
    with AdminServer(job, settings) as server:
        address = f"127.0.0.1:{server.port}"
        tls = Tls(ca=cert)
        with AdminClient(address, token=TOKEN, tls=tls, timeout_s=DEADLINE_S) as client:
            assert client.status() == STATUS
        with (
            AdminClient(address, tls=tls, timeout_s=DEADLINE_S) as client,
            pytest.raises(AdminRefusedError),
        ):
            client.status()
        with (
            AdminClient(address, token=TOKEN, timeout_s=DEADLINE_S) as client,
            pytest.raises(AdminUnreachableError),
        ):
            client.status()
    assert job.calls == [("status",)]


@pytest.mark.system
def test_a_wrong_certificate_is_an_error(job: RecordingJob) -> None:
    server = AdminServer(job, AdminSection(tls=Tls(b"no", b"pem")))
    with pytest.raises(AdminStartError, match="certificate or key is unusable"):
        server.start()
    server.stop()


@pytest.mark.system
def test_token_is_checked_before_the_request_is_read(job: RecordingJob) -> None:
    method = "/trilith.admin.v1.Admin/GetStatus"
    over = threading.Event()

    def never() -> Iterator[bytes]:
        over.wait()
        yield from ()

    with (
        AdminServer(job, AdminSection(tokens=TOKENS)) as server,
        grpc.insecure_channel(server.address) as opened,
    ):
        channel: Any = opened  # gRPC's types know of no bytes
        try:
            with pytest.raises(grpc.RpcError) as without_end:
                channel.stream_unary(method)(never(), timeout=DEADLINE_S)
        finally:
            over.set()
        assert without_end.value.code() is grpc.StatusCode.UNAUTHENTICATED
        for token, code in (
            ("wrong", grpc.StatusCode.UNAUTHENTICATED),
            (TOKEN, grpc.StatusCode.INVALID_ARGUMENT),
        ):
            with pytest.raises(grpc.RpcError) as undecodable:
                channel.unary_unary(method)(
                    b"\xff",
                    timeout=DEADLINE_S,
                    metadata=(("authorization", f"Bearer {token}"),),
                )
            assert undecodable.value.code() is code
