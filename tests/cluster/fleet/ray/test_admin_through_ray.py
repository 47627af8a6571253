"""A job that `serve --detach` has left on a cluster is operated through Ray, with its token and certificates."""

from __future__ import annotations

import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import ray
from typer.testing import CliRunner

from tests.certificates import Authority
from tests.cli.admin.commands import run
from tests.cluster.admin.job import DEADLINE_S, STATUS, RecordingJob
from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.ports import free_port, refusing_address
from tests.ray_cluster import end_jobs
from trilith.cli.admin.session import Session
from trilith.cli.app import app
from trilith.cli.terminal.access_options import AccessOptions
from trilith.cluster.admin import secret
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import AdminError, AdminUnreachableError
from trilith.cluster.admin.server import AdminServer
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.cluster.fleet.ray.tunnel import Destination, Tunnel
from trilith.ps.store.records.lease_record import newest_lease

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from ray.cluster_utils import Cluster

pytestmark = pytest.mark.system


@pytest.fixture
def address(cluster: Cluster) -> Iterator[str]:
    yield cluster.address
    end_jobs(cluster)


def test_a_detached_job_is_operated_through_ray(address: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    cert, key = authority.sign("both-ends")
    token = tmp_path / "admin.token"
    token.write_text("0123456789abcdef")
    wrong_token = tmp_path / "wrong.token"
    wrong_token.write_text("fedcba9876543210")
    job = write_job(
        tmp_path,
        store={"url": "kept"},
        source={"format": "synthetic", "records": 2_000, "partitions": 2},
        serve={"listen": "127.0.0.1:0"},
        admin={
            "tokens": [{"file": str(token)}],
            "tls": {"cert": str(cert), "key": str(key), "client_ca": str(authority.cert)},
        },
        cluster={"start_timeout": "5m"},
    )
    trust = ("--cluster", address, "--tls-ca", authority.cert)
    certified = (*trust, "--tls-cert", cert, "--tls-key", key)
    authorized = (*certified, "--token-file", token)

    missing = run("status", "-t", "small", *authorized)
    assert missing.exit_code == 3
    assert "job small is not running on this cluster" in missing.stderr

    # The second command attaches.
    for _ in range(2):
        started = CliRunner().invoke(app, ["serve", str(job), "--cluster", address, "--detach"])
        assert started.exit_code == 0, started.output
        assert "small is serving, and keeps running" in started.output

    result = run("status", "--json", "-t", job, *authorized)
    assert result.exit_code == 0, result.output
    assert [replica["ready"] for replica in json.loads(result.stdout)["replicas"]] == [True]

    pause = ("pause", "training", "-t", "small")
    assert run(*pause, *certified, "--token-file", wrong_token).exit_code == 4
    assert run(*pause, *trust, "--token-file", token).exit_code == 3

    paused = run("pause", "training", "-t", tmp_path / "kept", *authorized)
    assert paused.exit_code == 0, paused.output


@pytest.mark.slow
def test_other_accounts_get_the_secret_from_ray_or_the_store_also_after_a_failover(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = f"127.0.0.1:{free_port()}"
    job = write_job(
        tmp_path,
        store={"url": "kept"},
        serve={"listen": "127.0.0.1:0"},
        admin={"listen": admin},
        cluster={"start_timeout": "5m"},
    )
    started = CliRunner().invoke(app, ["serve", str(job), "--cluster", address, "--detach"])
    assert started.exit_code == 0, started.output

    monkeypatch.setattr(secret, "_FOLDER", str(tmp_path / "another-home"))
    assert run("status", "-t", admin).exit_code == 4
    through_ray = run("status", "-t", "small", "--cluster", address)
    assert through_ray.exit_code == 0, through_ray.output

    with Session(str(tmp_path / "kept"), AccessOptions("admin")) as session:
        client = session.job_client()
        client.status()
        location = session.store().location
        first = secret.secret_in_store(location, admin)
        os.kill(newest_lease(location)[1].holder.pid, signal.SIGKILL)
        until(lambda: secret.secret_in_store(location, admin) not in (None, first))

        def is_responding() -> bool:
            with suppress(AdminUnreachableError):
                return client.status().job == "small"
            return False

        until(is_responding)


def test_a_tunnel_carries_calls_beside_a_long_operation_and_follows_the_service(address) -> None:
    old_job = RecordingJob(gate=threading.Event())
    new_job = RecordingJob(state=replace(STATUS, job="moved"))
    with (
        connect_to_cluster(address),
        AdminServer(old_job) as old,
        AdminServer(new_job, secret=old.secret) as new,
        ThreadPoolExecutor() as pool,
    ):
        # Ray also lists the machines that earlier tests have ended.
        node_id = next(node["NodeID"] for node in reversed(ray.nodes()) if node["Alive"])
        tunnel = Tunnel(
            Destination(old.address, node_id), lambda: Destination(new.address, node_id)
        )
        with tunnel, AdminClient(old.address, via=tunnel.target, timeout_s=DEADLINE_S) as client:
            resharding = pool.submit(client.reshard, 3, dry_run=False)
            assert old_job.waiting.wait(DEADLINE_S)
            client.cancel("reshard to 3")
            assert old_job.calls[-1] == ("cancel", "reshard to 3")
            old_job.gate.set()
            assert resharding.result().shards_after == 3

            def has_followed() -> bool:
                with suppress(AdminError):
                    return client.status().job == "moved"
                return False

            old.stop()
            until(has_followed)

        with pytest.raises(AdminUnreachableError, match="cannot reach the job through Ray"):
            Tunnel(Destination(refusing_address(), node_id), lambda: None)
