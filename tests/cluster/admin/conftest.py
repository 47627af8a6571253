"""Admin services for tests: real gRPC on loopback, stopped at the end of the test."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.cluster.admin.job import RecordingJob
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.server import AdminServer
from trilith.ps.store.records.lease_record import LeaseHolder

if TYPE_CHECKING:
    from collections.abc import Iterator


@pytest.fixture
def job() -> RecordingJob:
    return RecordingJob()


@pytest.fixture
def server(job: RecordingJob) -> Iterator[AdminServer]:
    # A job's secret is its lease's nonce, which also tells whether it runs on a cluster.
    secret = LeaseHolder.for_this_process("clicks", is_replaced=True).nonce
    with AdminServer(job, secret=secret) as server:
        yield server


@pytest.fixture
def client(server: AdminServer) -> Iterator[AdminClient]:
    with AdminClient(server.address, timeout_s=60.0) as client:
        yield client
