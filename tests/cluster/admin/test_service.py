"""The admin service over real gRPC: answers and errors of a job arrive complete."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import Any, get_type_hints

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from tests.cluster.admin.job import (
    ABSENT,
    BARE,
    CHECKPOINTS,
    DEADLINE_S,
    FID,
    MODELS,
    OPERATION,
    POSITIONS,
    ROW,
    SLOT,
    STATUS,
    TABLES,
    RecordingJob,
)
from tests.conditions import until
from tests.ports import refusing_address
from trilith.base.errors import (
    CorruptFileError,
    IncompatibleModelError,
    JobBusyError,
    NoCheckpointError,
    NoStoreError,
    PsError,
    SpecError,
    StoreError,
    StoreInUseError,
    StoreUnavailableError,
    UnknownTableError,
)
from trilith.base.rpc.metadata import bearer_metadata
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin import admin_pb2_grpc as pb_grpc
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import (
    AdminFaultError,
    AdminStartError,
    AdminTimeoutError,
    AdminUnreachableError,
)
from trilith.cluster.admin.server import SERVICE, AdminServer
from trilith.cluster.admin.service import MOST_OPERATIONS
from trilith.job.schema.operator_sections import AdminSection
from trilith.ps.exchange.errors import KINDS
from trilith.ps.store.records.serving_record import ModelSource

pytestmark = pytest.mark.system

FACTS: dict[Any, Any] = {str: "with a rémedy", int: 7, float: 1.5, list[str]: ["one", "two"]}


def make_error(kind: type[PsError]) -> PsError:
    """An error of a class, with facts if it has any."""
    named = [base for base in kind.__mro__ if "__init__" in vars(base)]
    if named[0] is Exception:
        return kind("something, with a remedy")
    hints = get_type_hints(vars(named[0])["__init__"])
    make: Any = kind
    error: PsError = make(*(FACTS[hint] for name, hint in hints.items() if name != "return"))
    return error


def test_status_round_trips_with_all_fields(client: AdminClient, job: RecordingJob) -> None:
    assert client.status() == STATUS
    job.state = BARE
    assert client.status() == BARE


def test_admin_client_does_not_use_a_proxy(
    server: AdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", f"http://{refusing_address()}")
    monkeypatch.delenv("no_proxy", raising=False)
    with AdminClient(f"localhost:{server.port}", timeout_s=DEADLINE_S) as client:
        assert client.status() == STATUS


def test_every_response_and_argument_round_trips(client: AdminClient, job: RecordingJob) -> None:
    assert client.tables() == TABLES
    assert client.inspect_fid(FID, None) == [ROW, ABSENT]
    assert client.inspect_fid((1 << 64) - 1, "users") == [ROW, ABSENT]
    assert client.inspect_slot(3, None, 5)[0] == SLOT
    assert client.inspect_slot("user", "users", 5)[0] == SLOT
    assert client.checkpoints() == CHECKPOINTS
    assert client.create_snapshot("before-launch").pinned_by == "before-launch"
    pruned = client.prune(dry_run=True)
    assert (pruned.dry_run, pruned.checkpoints, pruned.files) == (True, (1000, 1001), 44)
    skips = {"clicks/0": ((100, 200), (250, 260)), "a:b": ((0, 1),)}
    rolled = client.rollback(1100, skips, dry_run=False)
    assert (rolled.dry_run, rolled.skips, rolled.positions) == (False, skips, POSITIONS)
    assert (rolled.rows_changed, rolled.rows_removed, rolled.seconds) == (77, 8, 0.5)
    assert client.reshard(3, dry_run=False).shards_after == 3
    failed = client.failover(1)
    assert (failed.shard, failed.source, failed.epoch) == (1, "standby", 1206)
    client.pause("training")
    client.resume("publishing")
    assert client.expire() == {"items": 0, "users": 12}
    assert client.expire(dry_run=True) == {"items": 0, "users": 12}
    source = ModelSource("", "job: other", "other.yaml", "/jobs", "s3://models/other")
    assert client.models() == MODELS
    assert client.add_model(source, 0.05, new_columns=True) == MODELS
    assert client.share_model("other", 0.1) == MODELS
    assert client.remove_model("other") == MODELS
    assert client.promote("other", max_behind_s=30.0) == MODELS
    assert job.calls == [
        ("tables",),
        ("inspect_fid", FID, None),
        ("inspect_fid", (1 << 64) - 1, "users"),
        ("inspect_slot", 3, None, 5, "seen"),
        ("inspect_slot", "user", "users", 5, "seen"),
        ("checkpoints",),
        ("create_snapshot", "before-launch"),
        ("prune", True),
        ("rollback", 1100, skips, False),
        ("reshard", 3, False),
        ("failover", 1),
        ("pause", "training"),
        ("resume", "publishing"),
        ("expire",),
        ("expire", "dry"),
        ("models",),
        ("add_model", source, 0.05, True),
        ("share_model", "other", 0.1),
        ("remove_model", "other"),
        ("promote", "other", 30.0),
    ]


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
def test_job_error_is_reraised_in_the_client(
    client: AdminClient, job: RecordingJob, kind: type[PsError]
) -> None:
    error = job.fails = make_error(kind)
    with pytest.raises(PsError) as raised:
        client.expire()
    assert type(raised.value) is kind
    assert str(raised.value) == str(error)
    assert vars(raised.value) == vars(error)


def test_error_details_too_long_for_a_header_fall_back_to_the_base_error(
    client: AdminClient, job: RecordingJob
) -> None:
    job.fails = IncompatibleModelError("file:///x", [f"slot {i} is gone" for i in range(1_000)])
    with pytest.raises(StoreError, match=r"no longer matches store file:///x") as raised:
        client.status()
    assert type(raised.value) is StoreError


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (UnknownTableError("x", []), grpc.StatusCode.NOT_FOUND),
        (NoCheckpointError("none"), grpc.StatusCode.NOT_FOUND),
        (SpecError("wrong"), grpc.StatusCode.INVALID_ARGUMENT),
        (JobBusyError("busy"), grpc.StatusCode.ABORTED),
        (CorruptFileError("a", "cut"), grpc.StatusCode.DATA_LOSS),
        (StoreUnavailableError("away"), grpc.StatusCode.UNAVAILABLE),
        (NoStoreError("prune"), grpc.StatusCode.FAILED_PRECONDITION),
        (StoreInUseError("u", "h"), grpc.StatusCode.FAILED_PRECONDITION),
    ],
    ids=lambda value: type(value).__name__,
)
def test_other_clients_see_a_status_code(
    server: AdminServer, job: RecordingJob, error: PsError, code: grpc.StatusCode
) -> None:
    job.fails = error
    with (
        grpc.insecure_channel(server.address) as channel,
        pytest.raises(grpc.RpcError) as rejected,
    ):
        pb_grpc.AdminStub(channel).GetStatus(
            pb.GetStatusRequest(), timeout=DEADLINE_S, metadata=bearer_metadata(server.secret)
        )
    assert rejected.value.code() is code
    assert rejected.value.details() == str(error)


def test_internal_error_is_logged_with_an_id_and_hides_its_message(
    client: AdminClient, job: RecordingJob, caplog: pytest.LogCaptureFixture
) -> None:
    job.fails = RuntimeError("secret of the job")
    with pytest.raises(AdminFaultError, match=r"under [0-9a-f]{32}") as fault:
        client.expire()
    assert "secret" not in str(fault.value)
    assert str(fault.value)[-32:] in caplog.text
    assert "secret of the job" in caplog.text
    job.fails = None
    assert client.status() == STATUS


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (pb.InspectSlotRequest(slot=65_536, rows=1), "slot 65536 does not exist"),
        (pb.InspectSlotRequest(slot=3, rows=1_000_000), "cannot show 1,000,000 rows"),
        (pb.CreateSnapshotRequest(name="../x"), r"cannot be called '\.\./x'"),
        (pb.CreateSnapshotRequest(), "cannot be called ''"),
        (pb.PauseRequest(), r"give 1 \(training\) or 2 \(publishing\)"),
        (
            pb.RollbackRequest(epoch=1, skips={"p": pb.Ranges(ranges=[pb.Range(begin=5, end=5)])}),
            "skip p:5-5 is empty",
        ),
    ],
    ids=lambda value: type(value).__name__,
)
def test_invalid_request_is_rejected_before_reaching_the_job(
    server: AdminServer, job: RecordingJob, request_: Any, message: str
) -> None:
    with grpc.insecure_channel(server.address) as channel:
        stub = pb_grpc.AdminStub(channel)
        calls: dict[type, Any] = {
            pb.InspectSlotRequest: stub.InspectSlot,
            pb.CreateSnapshotRequest: stub.CreateSnapshot,
            pb.PauseRequest: stub.Pause,
            pb.RollbackRequest: stub.Rollback,
        }
        with pytest.raises(grpc.RpcError, match=message) as rejected:
            calls[type(request_)](
                request_, metadata=bearer_metadata(server.secret), timeout=DEADLINE_S
            )
    assert rejected.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert job.calls == []


def test_status_and_cancel_respond_while_many_operations_wait(
    client: AdminClient, job: RecordingJob
) -> None:
    job.gate = threading.Event()
    done: list[int] = []

    def roll_back(epoch: int) -> None:
        done.append(client.rollback(epoch, {}, dry_run=epoch % 2 == 0).to_epoch)

    in_flight = [threading.Thread(target=roll_back, args=(n,)) for n in range(MOST_OPERATIONS)]
    for thread in in_flight:
        thread.start()
    try:
        until(lambda: len(job.calls) == MOST_OPERATIONS, "all have begun")
        with pytest.raises(
            JobBusyError, match="6 operations are already running, so expire was not"
        ):
            client.expire()
        assert client.status() == STATUS
        assert client.cancel("reshard to 3") == client.cancel() == OPERATION
    finally:
        job.gate.set()
        for thread in in_flight:
            thread.join(DEADLINE_S)
    assert sorted(done) == list(range(MOST_OPERATIONS))
    assert client.expire() == {"items": 0, "users": 12}
    assert job.calls[MOST_OPERATIONS:] == [
        ("status",),
        ("cancel", "reshard to 3"),
        ("cancel", None),
        ("expire",),
    ]


def test_client_waits_for_a_rollback_until_the_store_is_failing(server, job, monkeypatch) -> None:
    job.gate, states = threading.Event(), ["failing", "ok", "ok"]
    monkeypatch.setattr("trilith.cluster.admin.client.LONG_S", 0.01)
    monkeypatch.setattr(
        job, "status", lambda: replace(STATUS, store=replace(STATUS.store, state=states.pop()))
    )
    try:
        with (
            AdminClient(server.address) as client,
            pytest.raises(AdminTimeoutError, match="still waits"),
        ):
            client.rollback(1, {}, dry_run=False)
    finally:
        job.gate.set()
    assert states == []


def test_a_deadline_ends_the_wait_but_not_the_operation(
    server: AdminServer, job: RecordingJob
) -> None:
    job.gate = threading.Event()
    rejections: list[PsError] = []
    with AdminClient(server.address, timeout_s=1.0) as impatient:
        # On a machine that is busy the time may be over before the job hears of it.
        while not job.waiting.is_set():
            with pytest.raises(PsError) as rejected:
                impatient.failover(1)
            rejections.append(rejected.value)
    assert isinstance(rejections[0], AdminTimeoutError)
    assert "continues in the job: see ps-admin status" in str(rejections[0])
    with AdminClient(server.address, timeout_s=DEADLINE_S) as client:
        assert client.status() == STATUS
        assert ("failover", 1) in job.calls
        job.gate.set()


def test_operations_are_logged(client: AdminClient, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", logger="trilith.cluster.admin"):
        client.reshard(3, dry_run=False)
    assert "reshard to 3, requested by ipv4:127.0.0.1" in caplog.text
    assert "shards_after: 3" in caplog.text


def test_health_and_reflection(server: AdminServer) -> None:
    with grpc.insecure_channel(server.address) as channel:
        health: Any = health_pb2_grpc.HealthStub(channel)
        for name in ("", SERVICE):
            response = health.Check(health_pb2.HealthCheckRequest(service=name), timeout=DEADLINE_S)
            assert response.status == health_pb2.HealthCheckResponse.SERVING
        stub: Any = reflection_pb2_grpc.ServerReflectionStub(channel)
        requested = reflection_pb2.ServerReflectionRequest(list_services="")
        listed = next(stub.ServerReflectionInfo(iter([requested]), timeout=DEADLINE_S))
    names = {service.name for service in listed.list_services_response.service}
    assert "trilith.admin.v1.Admin" in names


def test_a_stopped_server_is_unreachable(server: AdminServer) -> None:
    address = server.address
    server.stop()
    with (
        AdminClient(address, timeout_s=5.0) as client,
        pytest.raises(AdminUnreachableError, match=f"{address}: cannot reach the job"),
    ):
        client.status()


def test_a_port_in_use_is_an_error(server: AdminServer, job: RecordingJob) -> None:
    second = AdminServer(job, AdminSection(port=server.port))
    with pytest.raises(
        AdminStartError, match=r"127\.0\.0\.1:\d+ cannot be listened on: the port is in use"
    ):
        second.start()
    second.stop()


def test_reading_the_port_before_start_is_an_error(job: RecordingJob) -> None:
    server = AdminServer(job)
    with pytest.raises(AdminStartError, match=r"call start\(\) first"):
        _ = server.port
    server.stop()
