"""The Admin gRPC service, which validates requests and maps errors to gRPC status codes."""

from __future__ import annotations

import logging
import threading
import uuid
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import grpc

from trilith.base.errors import JobBusyError, PsError, SpecError
from trilith.base.rpc.metadata import abort_call
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin import admin_pb2_grpc as pb_grpc
from trilith.cluster.admin.loop_messages import decode_position, encode_position
from trilith.cluster.admin.messages import decode_pause_target, decode_ranges, report_to_proto
from trilith.ps.net.grpc_errors import error_metadata, grpc_status_code
from trilith.ps.store.names import is_snapshot_name
from trilith.ps.store.records.serving_record import ModelSource

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from trilith.cluster.admin.job_target import JobTarget
    from trilith.cluster.coordinator.reports import ServedModel

logger = logging.getLogger(__name__)

# The limit on inspected rows, so that they fit into one response.
MOST_ROWS = 10_000
# The limit on concurrent operations, including dry runs. It also sizes the server's thread pool.
MOST_OPERATIONS = 6

_LAST_SLOT = (1 << 16) - 1


class AdminService(pb_grpc.AdminServicer):
    """The gRPC servicer that forwards admin requests to a job. Thread-safe.

    Concurrent operations are limited so that status requests always find a free thread. An operation runs to
    completion unless it is canceled, even if the client disconnects.
    """

    def __init__(self, target: JobTarget) -> None:
        self._target = target
        self._operation_permits = threading.BoundedSemaphore(MOST_OPERATIONS)

    def GetStatus(  # noqa: N802  # gRPC's names, here and below
        self, request: pb.GetStatusRequest, context: grpc.ServicerContext
    ) -> pb.JobStatus:
        del request
        with _errors_as_status("status", context):
            return report_to_proto(pb.JobStatus, self._target.status())

    def ListTables(  # noqa: N802
        self, request: pb.ListTablesRequest, context: grpc.ServicerContext
    ) -> pb.ListTablesResponse:
        del request
        with _errors_as_status("tables", context):
            tables = self._target.tables()
            return pb.ListTablesResponse(
                tables=[report_to_proto(pb.TableStatus, table) for table in tables]
            )

    def InspectFid(  # noqa: N802
        self, request: pb.InspectFidRequest, context: grpc.ServicerContext
    ) -> pb.InspectFidResponse:
        with _errors_as_status("inspect fid", context):
            table = request.table if request.HasField("table") else None
            feature = request.feature if request.HasField("feature") else None
            rows = self._target.inspect_fid(request.fid, table, feature)
            return pb.InspectFidResponse(
                rows=[report_to_proto(pb.InspectedRow, row) for row in rows]
            )

    def InspectSlot(  # noqa: N802
        self, request: pb.InspectSlotRequest, context: grpc.ServicerContext
    ) -> pb.InspectSlotResponse:
        with _errors_as_status("inspect slot", context):
            slot: int | str = request.slot
            if request.HasField("feature"):
                slot = request.feature
            elif request.slot > _LAST_SLOT:
                raise SpecError(f"slot {request.slot} does not exist; slots are 0 to {_LAST_SLOT}")
            if request.rows > MOST_ROWS:
                raise SpecError(f"cannot show {request.rows:,} rows; request at most {MOST_ROWS:,}")

            table = request.table if request.HasField("table") else None
            summaries = self._target.inspect_slot(
                slot, table, request.rows, "weight" if request.heaviest else "seen"
            )
            return pb.InspectSlotResponse(
                slots=[report_to_proto(pb.InspectedSlot, summary) for summary in summaries]
            )

    def ListCheckpoints(  # noqa: N802
        self, request: pb.ListCheckpointsRequest, context: grpc.ServicerContext
    ) -> pb.ListCheckpointsResponse:
        del request
        with _errors_as_status("snapshot list", context):
            checkpoints = [
                report_to_proto(pb.Checkpoint, checkpoint)
                for checkpoint in self._target.checkpoints()
            ]
            return pb.ListCheckpointsResponse(checkpoints=checkpoints)

    def CreateSnapshot(  # noqa: N802
        self, request: pb.CreateSnapshotRequest, context: grpc.ServicerContext
    ) -> pb.Checkpoint:
        def handle_request() -> pb.Checkpoint:
            if not is_snapshot_name(request.name):
                raise SpecError(
                    f"a snapshot cannot be called {request.name!r}; use up to 100 letters, digits, "
                    "dots and dashes"
                )
            return report_to_proto(pb.Checkpoint, self._target.create_snapshot(request.name))

        return self._run_operation(f"snapshot create {request.name}", context, handle_request)

    def Prune(  # noqa: N802
        self, request: pb.PruneRequest, context: grpc.ServicerContext
    ) -> pb.PruneReport:
        def handle_request() -> pb.PruneReport:
            return report_to_proto(pb.PruneReport, self._target.prune(dry_run=request.dry_run))

        return self._run_operation("prune", context, handle_request, dry_run=request.dry_run)

    def Rollback(  # noqa: N802
        self, request: pb.RollbackRequest, context: grpc.ServicerContext
    ) -> pb.RollbackReport:
        def handle_request() -> pb.RollbackReport:
            skips = {
                partition: decode_ranges(ranges) for partition, ranges in request.skips.items()
            }
            for partition, ranges in skips.items():
                _check_ranges(partition, ranges)
            report = self._target.rollback(
                request.epoch, skips, dry_run=request.dry_run, lifts=request.lift_skips
            )
            return report_to_proto(pb.RollbackReport, report)

        return self._run_operation(
            f"rollback to epoch {request.epoch}", context, handle_request, dry_run=request.dry_run
        )

    def Reshard(  # noqa: N802
        self, request: pb.ReshardRequest, context: grpc.ServicerContext
    ) -> pb.ReshardReport:
        def handle_request() -> pb.ReshardReport:
            report = self._target.reshard(request.shards, dry_run=request.dry_run)
            return report_to_proto(pb.ReshardReport, report)

        return self._run_operation(
            f"reshard to {request.shards}", context, handle_request, dry_run=request.dry_run
        )

    def Scale(self, request: pb.ScaleRequest, context: grpc.ServicerContext) -> pb.ScaleReport:  # noqa: N802
        def handle_request() -> pb.ScaleReport:
            # ListFields() gives only the fields that are set, whose names are the keywords of scale().
            counts = {field.name: count for field, count in request.ListFields()}
            return report_to_proto(pb.ScaleReport, self._target.scale(**counts))

        return self._run_operation("scale", context, handle_request)

    def Failover(  # noqa: N802
        self, request: pb.FailoverRequest, context: grpc.ServicerContext
    ) -> pb.FailoverReport:
        def handle_request() -> pb.FailoverReport:
            return report_to_proto(pb.FailoverReport, self._target.failover(request.shard))

        return self._run_operation(f"failover of shard {request.shard}", context, handle_request)

    def Pause(  # noqa: N802
        self, request: pb.PauseRequest, context: grpc.ServicerContext
    ) -> pb.PauseResponse:
        """Pause training or publishing without waiting for running operations."""
        with _errors_as_status("pause", context):
            self._target.pause(decode_pause_target(request.what))
            return pb.PauseResponse()

    def Resume(  # noqa: N802
        self, request: pb.ResumeRequest, context: grpc.ServicerContext
    ) -> pb.ResumeResponse:
        with _errors_as_status("resume", context):
            self._target.resume(decode_pause_target(request.what))
            return pb.ResumeResponse()

    def Expire(  # noqa: N802
        self, request: pb.ExpireRequest, context: grpc.ServicerContext
    ) -> pb.ExpireResponse:
        def handle_request() -> pb.ExpireResponse:
            dry_run = request.dry_run
            return pb.ExpireResponse(rows=self._target.expire(dry_run=dry_run), dry_run=dry_run)

        return self._run_operation("expire", context, handle_request, dry_run=request.dry_run)

    def Withdraw(  # noqa: N802
        self, request: pb.WithdrawRequest, context: grpc.ServicerContext
    ) -> pb.WithdrawResponse:
        with _errors_as_status("withdraw", context):
            self._target.withdraw(request.items, restore=request.restore)
        return pb.WithdrawResponse()

    def Forget(self, request: pb.ForgetRequest, context: grpc.ServicerContext) -> pb.ForgetReport:  # noqa: N802
        def handle_request() -> pb.ForgetReport:
            report = self._target.forget(request.feature, [*request.ids], dry_run=request.dry_run)
            return report_to_proto(pb.ForgetReport, report)

        return self._run_operation("forget", context, handle_request, dry_run=request.dry_run)

    def Cancel(  # noqa: N802
        self, request: pb.CancelRequest, context: grpc.ServicerContext
    ) -> pb.CancelResponse:
        with _errors_as_status("cancel", context):
            cancelled = self._target.cancel(request.name if request.HasField("name") else None)
            return pb.CancelResponse(operation=report_to_proto(pb.Operation, cancelled))

    def ServeModels(  # noqa: N802
        self, request: pb.ServeModelsRequest, context: grpc.ServicerContext
    ) -> pb.Models:
        """List or change the served models, without waiting for other admin operations."""
        change = request.WhichOneof("change")
        with _errors_as_status(f"models {change or 'list'}", context):
            models = _apply_model_change(self._target, request)
            return pb.Models(models=[report_to_proto(pb.ServedModel, model) for model in models])

    def DescribeTables(  # noqa: N802
        self, request: pb.DescribeTablesRequest, context: grpc.ServicerContext
    ) -> pb.TablesSchema:
        del request
        with _errors_as_status("describe tables", context):
            return report_to_proto(pb.TablesSchema, self._target.loop.describe())

    def LoopHeartbeat(  # noqa: N802
        self, request: pb.LoopHeartbeatRequest, context: grpc.ServicerContext
    ) -> pb.LoopState:
        """Return the loop's state. It has the shards' credentials, so it must never be logged."""
        with _errors_as_status("loop heartbeat", context):
            state = self._target.loop.heartbeat(request.writer, is_leaving=request.is_leaving)
            return report_to_proto(pb.LoopState, state)

    def MakeStepsSafe(  # noqa: N802
        self, request: pb.MakeStepsSafeRequest, context: grpc.ServicerContext
    ) -> pb.MakeStepsSafeResponse:
        with _errors_as_status("make steps safe", context):
            return pb.MakeStepsSafeResponse(safe_step=self._target.loop.make_safe(request.step))

    def TakeOverTables(  # noqa: N802
        self, request: pb.TakeOverTablesRequest, context: grpc.ServicerContext
    ) -> pb.WriterStart:
        def handle_request() -> pb.WriterStart:
            if not request.writer:
                raise SpecError("the writer's ID is empty; give a random string")
            expected = decode_position(request.expected) if request.HasField("expected") else None
            start = self._target.loop.take_over(
                request.writer, expected, continues=request.continues
            )
            return report_to_proto(pb.WriterStart, start)

        return self._run_operation("take over the tables", context, handle_request)

    def MarkTables(  # noqa: N802
        self, request: pb.MarkTablesRequest, context: grpc.ServicerContext
    ) -> pb.MarkTablesResponse:
        def handle_request() -> pb.MarkTablesResponse:
            position = decode_position(request.position) if request.HasField("position") else None
            return pb.MarkTablesResponse(mark=self._target.loop.mark(position))

        return self._run_operation("mark the tables", context, handle_request)

    def LocateMark(  # noqa: N802
        self, request: pb.LocateMarkRequest, context: grpc.ServicerContext
    ) -> pb.LocateMarkResponse:
        with _errors_as_status("locate a mark", context):
            position = self._target.loop.locate(request.mark)
            return pb.LocateMarkResponse(position=encode_position(position))

    def RestoreMark(  # noqa: N802
        self, request: pb.RestoreMarkRequest, context: grpc.ServicerContext
    ) -> pb.LoopPosition:
        def handle_request() -> pb.LoopPosition:
            position = self._target.loop.restore(request.mark, request.writer, force=request.force)
            return pb.LoopPosition(history=position.history, step=position.step)

        return self._run_operation("restore a mark", context, handle_request)

    def _run_operation[Response](
        self,
        name: str,
        context: grpc.ServicerContext,
        work: Callable[[], Response],
        *,
        dry_run: bool = False,
    ) -> Response:
        """Run a long operation, and log it unless it is a dry run. Reject it if MOST_OPERATIONS are running."""
        with (
            _errors_as_status(f"dry run of {name}" if dry_run else name, context),
            ExitStack() as stack,
        ):
            if not self._operation_permits.acquire(blocking=False):
                raise JobBusyError(
                    f"{MOST_OPERATIONS} operations are already running, so {name} was not started; try "
                    "again when one has ended"
                )
            stack.callback(self._operation_permits.release)

            if dry_run:
                return work()
            logger.info("%s, requested by %s", name, context.peer())
            response = work()
            logger.info("%s: %s", name, " ".join(str(response).split()) or "nothing to report")
            return response


@contextmanager
def _errors_as_status(name: str, context: grpc.ServicerContext) -> Iterator[None]:
    """Convert any error to a gRPC status. Reject the call if the caller no longer waits for it."""
    if not context.is_active():
        message = "the deadline passed before the call began; nothing was done"
        abort_call(context, grpc.StatusCode.DEADLINE_EXCEEDED, message)
    try:
        yield
    except PsError as error:
        context.set_trailing_metadata(error_metadata(error))
        logger.info("%s rejected: %s", name, error)
        abort_call(context, grpc_status_code(error), str(error))
    except Exception:
        incident = uuid.uuid4().hex
        logger.exception("%s failed, incident %s", name, incident)
        message = f"{name} failed in the job; its log has the details under {incident}"
        abort_call(context, grpc.StatusCode.INTERNAL, message)


def _check_ranges(partition: str, ranges: Iterable[tuple[int, int]]) -> None:
    for begin, end in ranges:
        if not 0 <= begin < end:
            raise SpecError(
                f"skip {partition}:{begin}-{end} is empty or negative; it must begin at 0 or later, and end after it begins"
            )


def _apply_model_change(job: JobTarget, request: pb.ServeModelsRequest) -> list[ServedModel]:
    """Make the change that the request names, if any, and return the served models."""
    match request.WhichOneof("change"):
        case "add":
            add = request.add
            store = add.store if add.HasField("store") else None
            # The model's name comes from its job file.
            source = ModelSource(
                name="", text=add.text, file=add.file, folder=add.folder, store=store
            )
            return job.add_model(source, add.share, new_columns=add.new_columns)
        case "share":
            return job.share_model(request.share.name, request.share.share)
        case "remove":
            return job.remove_model(request.remove)
        case "promote":
            promote = request.promote
            return job.promote(promote.name, max_behind_s=promote.max_behind_s)
    return job.models()
