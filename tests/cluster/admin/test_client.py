"""replicas_from_admin: the ready replicas of a job, for PredictClient."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import grpc
import pytest

from tests.cluster.admin.job import DEADLINE_S, STATUS, TOKEN, RecordingJob
from tests.ports import refusing_address
from tests.serving.world import make_world
from tests.stopping_server import stopping_server
from trilith.base.rpc.tokens import TokenSource
from trilith.cluster.admin.client import AdminClient, replicas_from_admin
from trilith.cluster.admin.errors import AdminRefusedError, AdminUnreachableError
from trilith.cluster.admin.server import AdminServer
from trilith.job.schema.operator_sections import AdminSection
from trilith.ps.status import ReplicaStatus
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from trilith.cluster.coordinator.reports import JobStatus
    from trilith.serving.server.server import PredictServer

pytestmark = pytest.mark.system

CONTEXT = {"user_id": 3, "position": 1}
ITEMS = [{"item_id": 1}]


class Job(RecordingJob):
    """A job whose replicas change."""

    def __init__(self) -> None:
        super().__init__()
        self.replicas: tuple[ReplicaStatus, ...] = ()

    def status(self) -> JobStatus:
        return replace(STATUS, replicas=self.replicas)


def _replica(server: PredictServer, *, ready: bool = True) -> ReplicaStatus:
    return ReplicaStatus(server.target, ready, (1,), (1,), 1, None, None, None)


def test_a_client_finds_ready_replicas_and_later_ones() -> None:
    job = Job()
    with (
        AdminServer(job, AdminSection(tokens=(TokenSource(TOKEN),))) as admin,
        make_world().server() as one,
        make_world().server() as two,
    ):
        job.replicas = (_replica(one), _replica(two, ready=False))
        targets = replicas_from_admin(admin.address, TOKEN)
        assert targets() == (one.target,)
        with PredictClient(targets, timeout_s=DEADLINE_S, refresh_s=3600.0) as client:
            client.predict(CONTEXT, ITEMS)
            job.replicas = (_replica(two),)
            one.stop()
            client.predict(CONTEXT, ITEMS)


def test_a_client_finds_the_job_at_any_of_several_addresses() -> None:
    job = Job()
    job.replicas = (ReplicaStatus("replica:8500", True, (1,), (1,), 1, None, None, None),)
    with AdminServer(job, AdminSection(tokens=(TokenSource(TOKEN),))) as admin:
        targets = replicas_from_admin(
            f"{refusing_address()}, {admin.address},{refusing_address()}", TOKEN
        )
        assert targets() == targets() == ("replica:8500",)
    with pytest.raises(AdminUnreachableError):
        targets()


def test_a_client_tries_the_next_address_if_the_job_stops_during_the_call() -> None:
    job = Job()
    job.replicas = (ReplicaStatus("replica:8500", True, (1,), (1,), 1, None, None, None),)
    with (
        stopping_server() as stopping,
        AdminServer(job, AdminSection(tokens=(TokenSource(TOKEN),))) as admin,
    ):
        assert replicas_from_admin(f"{stopping},{admin.address}", TOKEN)() == ("replica:8500",)
        with pytest.raises(AdminUnreachableError, match="the job stopped before it responded"):
            replicas_from_admin(stopping, TOKEN)()


def test_a_job_that_dies_during_a_call_gets_no_advice_about_tls() -> None:
    closed = Mock(
        code=lambda: grpc.StatusCode.UNAVAILABLE,
        details=lambda: "Socket closed",
        trailing_metadata=tuple,
    )
    with AdminClient(refusing_address()) as client:
        error = client._translate_error(closed, 1.0, changes_job=True)
    assert "during the call, so a requested change may have taken effect" in str(error)
    assert "tls" not in str(error).lower()


def test_wrong_token_and_unreachable_job_are_errors() -> None:
    with (
        AdminServer(Job(), AdminSection(tokens=(TokenSource(TOKEN),))) as admin,
        pytest.raises(AdminRefusedError, match="token"),
    ):
        replicas_from_admin(admin.address, "another")()
    with pytest.raises(AdminUnreachableError, match="cannot reach the job"):
        replicas_from_admin(refusing_address(), TOKEN)()
