"""The gRPC client of a job's admin service, and replica discovery for PredictClient."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.contexts import CloseOnExit
from trilith.base.rpc.addresses import explain_connection_failure, host_of, is_loopback
from trilith.base.rpc.grpc_tls import open_channel
from trilith.base.rpc.tls import Tls
from trilith.base.rpc.tokens import ClientToken, Token
from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin import admin_pb2_grpc as pb_grpc
from trilith.cluster.admin.errors import (
    AdminError,
    AdminFaultError,
    AdminRefusedError,
    AdminTimeoutError,
    AdminUnreachableError,
)
from trilith.cluster.admin.messages import encode_pause_target, encode_ranges, report_from_proto
from trilith.cluster.admin.secret import secret_of_own_job
from trilith.cluster.coordinator.reports import (
    Checkpoint,
    FailoverReport,
    ForgetReport,
    JobStatus,
    Operation,
    PruneReport,
    ReshardReport,
    RollbackReport,
    ScaleReport,
    ServedModel,
)
from trilith.ps.exchange.errors import deserialize_error
from trilith.ps.net.grpc_errors import FACTS_KEY, KIND_KEY
from trilith.ps.status import InspectedRow, InspectedSlot, TableStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from trilith.base.errors import PsError
    from trilith.cluster.coordinator.reports import Pausable
    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.store.manifest import Skips
    from trilith.ps.store.records.serving_record import ModelSource

# Deadlines for status calls, and for calls that wait for the store or for a batch boundary.
QUICK_S = 20.0
LONG_S = 600.0
# Resharding and scaling may have to wait for new machines to start.
RESHARD_S = 3_600.0

# For replica discovery. On a timeout, the client keeps using the replicas it knows.
_REPLICAS_TIMEOUT_S = 5.0

# Fragments of gRPC errors that mean nothing is listening, with or without TLS.
_NOBODY_THERE = (
    "connection refused",
    "dns resolution failed",
    "no route to host",
    "unreachable",
    "settings frame",
)

_REFUSED_ADVICE = (
    "give the job's token with --token-file. If the job has no admin.tokens, give no token, and give "
    "--target the job's store"
)

# Fits the service's maximum number of rows from the widest tables.
_LONGEST_RESPONSE_BYTES = 256 << 20


class AdminClient(CloseOnExit):
    """A client that operates a running job from another process. Thread-safe; close it after use.

    Methods re-raise the job's errors: JobBusyError if they wait too long, NoStoreError if the job has no
    store, NoCheckpointError if a checkpoint is missing, and SpecError for an invalid request. They also raise
    AdminUnreachableError, AdminRefusedError, AdminTimeoutError, AdminFaultError or, otherwise, AdminError.
    """

    def __init__(
        self,
        target: str,
        *,
        token: Token | None = None,
        tls: Tls | None = None,
        timeout_s: float | None = None,
        via: str | None = None,
        find_secret: Callable[[], str | None] | None = None,
    ) -> None:
        """Create a client for the admin service at `target` (host:port).

        token: The token, or a file that contains it.
        tls: If None, non-loopback targets still use TLS with the system's CAs, to protect the token.
        timeout_s: The deadline of every call. Default: 20 s for status calls, 10 minutes for changes.
            By default, a rollback, resharding or failover is awaited while the job and its store respond.
        via: The gRPC address of a tunnel that leads to `target`. Tokens and TLS work as without it.
        find_secret: Returns the job's generated secret (cluster.admin.secret), which is sent if there is no
            `token`. Default: the secret of the job that this account runs at `target`.
        """
        self.target = target
        self._timeout_s = timeout_s
        self._token = ClientToken(token)
        self._has_own_token = token is not None
        self._find_secret = find_secret or partial(secret_of_own_job, target)

        options: list[tuple[str, Any]] = [
            ("grpc.max_receive_message_length", _LONGEST_RESPONSE_BYTES),
            # Reconnect to a restarted job within a second. By default gRPC backs off for two minutes.
            ("grpc.initial_reconnect_backoff_ms", 100),
            ("grpc.max_reconnect_backoff_ms", 1_000),
            # Connect to the job directly, ignoring proxies set in the environment.
            ("grpc.enable_http_proxy", 0),
        ]
        self._tls_ca_given = tls is not None and tls.ca is not None
        self._is_plaintext = is_loopback(host_of(target)) and tls is None
        channel_tls = None if self._is_plaintext else tls or Tls()
        if via is not None and channel_tls is not None and channel_tls.server_name is None:
            channel_tls = replace(channel_tls, server_name=host_of(target))
        self._channel = open_channel(via or target, channel_tls, options)
        self._stub = pb_grpc.AdminStub(self._channel)

    def close(self) -> None:
        self._channel.close()

    def status(self, *, within_s: float = QUICK_S) -> JobStatus:
        """Return the job's status without waiting for training."""
        response = self._call(self._stub.GetStatus, pb.GetStatusRequest(), within_s)
        return report_from_proto(JobStatus, response)

    def tables(self) -> list[TableStatus]:
        """Return the status of every embedding table."""
        response = self._call(self._stub.ListTables, pb.ListTablesRequest(), QUICK_S)
        return [report_from_proto(TableStatus, table) for table in response.tables]

    def inspect_fid(
        self, fid: int, table: str | None, feature: str | None = None
    ) -> list[InspectedRow]:
        """Return a feature ID's rows in `table`, or in all tables. `feature` is the name of its feature."""
        request = pb.InspectFidRequest(fid=fid, table=table, feature=feature)
        response = self._call(self._stub.InspectFid, request, QUICK_S)
        return [report_from_proto(InspectedRow, row) for row in response.rows]

    def inspect_slot(
        self, slot: int | str, table: str | None, rows: int, order: RowOrder = "seen"
    ) -> list[InspectedSlot]:
        """Summarize a feature's embeddings, with up to `rows` per table. `slot` is its number or name."""
        number, name = (0, slot) if isinstance(slot, str) else (slot, None)
        request = pb.InspectSlotRequest(
            slot=number,
            table=table,
            rows=rows,
            heaviest=order == "weight",
            feature=name,
        )
        # The job reads every row of the table.
        response = self._call(self._stub.InspectSlot, request, LONG_S)
        return [report_from_proto(InspectedSlot, summary) for summary in response.slots]

    def checkpoints(self) -> list[Checkpoint]:
        """Return the checkpoints in the store, oldest first."""
        request = pb.ListCheckpointsRequest()
        response = self._call(self._stub.ListCheckpoints, request, LONG_S)
        return [report_from_proto(Checkpoint, checkpoint) for checkpoint in response.checkpoints]

    def create_snapshot(self, name: str) -> Checkpoint:
        """Write a checkpoint with all shards at the same stream offsets, and keep it as a named snapshot."""
        request = pb.CreateSnapshotRequest(name=name)
        response = self._call(self._stub.CreateSnapshot, request, LONG_S, changes_job=True)
        return report_from_proto(Checkpoint, response)

    def prune(self, *, dry_run: bool) -> PruneReport:
        """Delete the checkpoints and files that exceed the retention limits."""
        request = pb.PruneRequest(dry_run=dry_run)
        response = self._call(self._stub.Prune, request, LONG_S, changes_job=not dry_run)
        return report_from_proto(PruneReport, response)

    def rollback(
        self, epoch: int, skips: Skips, *, dry_run: bool, lifts: bool = False
    ) -> RollbackReport:
        """Restore a checkpoint and replay the stream from there, leaving out the ranges in `skips`.

        lifts: Whether to train on the ranges that the job has skipped since that checkpoint.
        """
        encoded = {partition: encode_ranges(ranges) for partition, ranges in skips.items()}
        request = pb.RollbackRequest(epoch=epoch, skips=encoded, dry_run=dry_run, lift_skips=lifts)
        response = self._call(
            self._stub.Rollback, request, LONG_S, changes_job=not dry_run, grows_with_model=True
        )
        return report_from_proto(RollbackReport, response)

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        """Change the number of shards."""
        request = pb.ReshardRequest(shards=shards, dry_run=dry_run)
        default_timeout_s = LONG_S if dry_run else RESHARD_S
        response = self._call(
            self._stub.Reshard,
            request,
            default_timeout_s,
            changes_job=not dry_run,
            grows_with_model=True,
        )
        return report_from_proto(ReshardReport, response)

    def scale(self, *, workers: int | None = None, replicas: int | None = None) -> ScaleReport:
        """Change the numbers of workers and replicas. None keeps a number."""
        request = pb.ScaleRequest(workers=workers, replicas=replicas)
        response = self._call(self._stub.Scale, request, RESHARD_S, changes_job=True)
        return report_from_proto(ScaleReport, response)

    def failover(self, shard: int) -> FailoverReport:
        """Promote the shard's standby, or restore the shard from the store."""
        request = pb.FailoverRequest(shard=shard)
        response = self._call(
            self._stub.Failover, request, LONG_S, changes_job=True, grows_with_model=True
        )
        return report_from_proto(FailoverReport, response)

    def pause(self, what: Pausable) -> None:
        """Pause training, or publishing to replicas. Serving continues. Idempotent."""
        request = pb.PauseRequest(what=encode_pause_target(what))
        self._call(self._stub.Pause, request, LONG_S, changes_job=True)

    def resume(self, what: Pausable) -> None:
        """Resume training or publishing, whether an operator or the anomaly guard paused it. Idempotent."""
        request = pb.ResumeRequest(what=encode_pause_target(what))
        self._call(self._stub.Resume, request, LONG_S, changes_job=True)

    def expire(self, *, dry_run: bool = False) -> Mapping[str, int]:
        """Free all expired rows now, and return their number per table."""
        request = pb.ExpireRequest(dry_run=dry_run)
        response = self._call(self._stub.Expire, request, LONG_S, changes_job=not dry_run)
        return dict(sorted(response.rows.items()))

    def withdraw(self, items: Sequence[str], *, restore: bool = False) -> None:
        """Withdraw items from all recommendations, or restore them. Idempotent."""
        request = pb.WithdrawRequest(items=items, restore=restore)
        self._call(self._stub.Withdraw, request, LONG_S, changes_job=True)

    def forget(self, feature: str, ids: Sequence[str], *, dry_run: bool = False) -> ForgetReport:
        """Delete IDs of a categorical feature for good. Idempotent."""
        request = pb.ForgetRequest(feature=feature, ids=ids, dry_run=dry_run)
        response = self._call(self._stub.Forget, request, LONG_S, changes_job=not dry_run)
        return report_from_proto(ForgetReport, response)

    def cancel(self, name: str | None = None) -> Operation:
        """Cancel a waiting operation by name, or the only running operation if `name` is None.

        Returns once the operation has ended. Raises JobBusyError if it has already begun to change the job.
        """
        response = self._call(self._stub.Cancel, pb.CancelRequest(name=name), LONG_S)
        return report_from_proto(Operation, response.operation)

    def models(self) -> list[ServedModel]:
        """Return the served models, with the live model first."""
        return self._call_serve_models(pb.ServeModelsRequest())

    def add_model(
        self, source: ModelSource, share: float, *, new_columns: bool
    ) -> list[ServedModel]:
        """Serve another job's model as a challenger, with a share of the requests.

        new_columns: Allow the model to read columns that requests do not contain yet.
        """
        add = pb.AddModel(
            text=source.text,
            file=source.file,
            folder=source.folder,
            store=source.store,
            share=share,
            new_columns=new_columns,
        )
        return self._call_serve_models(pb.ServeModelsRequest(add=add))

    def share_model(self, name: str, share: float) -> list[ServedModel]:
        """Change a challenger's share of the requests."""
        change = pb.ShareModel(name=name, share=share)
        return self._call_serve_models(pb.ServeModelsRequest(share=change))

    def remove_model(self, name: str) -> list[ServedModel]:
        """Stop serving a challenger."""
        return self._call_serve_models(pb.ServeModelsRequest(remove=name))

    def promote(self, name: str, *, max_behind_s: float) -> list[ServedModel]:
        """Make a challenger the live model, and return once every server has switched."""
        change = pb.PromoteModel(name=name, max_behind_s=max_behind_s)
        return self._call_serve_models(pb.ServeModelsRequest(promote=change))

    def _call_serve_models(self, request: pb.ServeModelsRequest) -> list[ServedModel]:
        changes_job = request.WhichOneof("change") is not None
        # Uses the long deadline because the job reads the stores of other jobs.
        response = self._call(self._stub.ServeModels, request, LONG_S, changes_job=changes_job)
        return [report_from_proto(ServedModel, model) for model in response.models]

    def _call[Request, Response](
        self,
        call: grpc.UnaryUnaryMultiCallable[Request, Response],
        request: Request,
        default_timeout_s: float,
        *,
        changes_job: bool = False,
        grows_with_model: bool = False,
    ) -> Response:
        """Make a call, and translate its error.

        default_timeout_s: The deadline, unless the client has its own.
        changes_job: Whether the call changes the job, which decides the advice after a timeout.
        grows_with_model: Whether the call takes longer for a larger model. Such a call has no deadline, unless the
            client has its own. `default_timeout_s` is then the interval between checks that the job still works.
        """
        timeout_s = default_timeout_s if self._timeout_s is None else self._timeout_s
        has_deadline = not grows_with_model or self._timeout_s is not None

        def send(token: ClientToken) -> Response:
            if has_deadline:
                return call(request, timeout=timeout_s, metadata=token.metadata)

            # Wait without a deadline, but check after each timeout that the job and its store work.
            pending = call.future(request, metadata=token.metadata)
            while True:
                with suppress(grpc.FutureTimeoutError):
                    return pending.result(timeout_s)
                status = self._call(
                    self._stub.GetStatus, pb.GetStatusRequest(), QUICK_S, changes_job=changes_job
                )
                store = report_from_proto(JobStatus, status).store
                if store is not None and store.state == "failing":
                    why = f"the operation still waits in the job: {store.last_error}"
                    raise AdminTimeoutError(self.target, why)

        try:
            return self._send_with_secret(send)
        except grpc.RpcError as error:
            failure = self._translate_error(error, timeout_s, changes_job=changes_job)
        raise failure

    def _send_with_secret[Response](self, send: Callable[[ClientToken], Response]) -> Response:
        """Make a call, and repeat it with the job's current secret if it is rejected for its token.

        The secret is looked up this late because it changes with the coordinator. A rejected call has no effect.
        """
        try:
            return send(self._token)
        except grpc.RpcError as error:
            if self._has_own_token or not _is_unauthenticated(error):
                raise
            rejection = error

        secret = self._find_secret()
        if secret is None:
            raise rejection
        token = ClientToken(secret)
        try:
            response = send(token)
        except grpc.RpcError as error:
            # A job with admin.tokens rejects the secret too. The user sent no token, as the first error reports.
            raise (rejection if _is_unauthenticated(error) else error) from None
        self._token = token
        return response

    def _translate_error(
        self, error: grpc.RpcError, timeout_s: float, *, changes_job: bool
    ) -> PsError:
        target = self.target
        # Every RpcError is also a grpc.Call, although its declared type is not.
        call: Any = error
        code: grpc.StatusCode = call.code()
        details: str = call.details() or ""
        metadata = dict(call.trailing_metadata() or ())
        if KIND_KEY in metadata:
            return deserialize_error(metadata[KIND_KEY], details, metadata.get(FACTS_KEY))

        if code is grpc.StatusCode.CANCELLED:
            return AdminUnreachableError(
                target,
                "the job stopped before it responded, so a requested change may have taken effect",
            )
        if code is grpc.StatusCode.UNAVAILABLE:
            why = explain_connection_failure(details)
            if why is not None or _is_nobody_there(details):
                return AdminUnreachableError(
                    target, f"cannot reach the job ({why or details}){self._tls_hint(details)}"
                )
            # The connection was made, so both sides agree on TLS.
            effect = ", so a requested change may have taken effect" if changes_job else ""
            return AdminUnreachableError(
                target,
                f"cannot reach the job ({details}): it stopped responding during the call{effect}",
            )
        if code is grpc.StatusCode.UNAUTHENTICATED:
            return AdminRefusedError(target, f"{details}; {_REFUSED_ADVICE}")
        if code is grpc.StatusCode.DEADLINE_EXCEEDED:
            advice = "nothing was changed: check that the job is not stuck, or raise --timeout"
            if changes_job:
                advice = (
                    "if the operation has started, it continues in the job: see ps-admin status"
                )
            return AdminTimeoutError(target, f"no response within {timeout_s:g} s; {advice}")
        if code is grpc.StatusCode.UNIMPLEMENTED:
            return AdminUnreachableError(
                target,
                f"the server is not a Trilith job, or runs an older release ({details}); check host and "
                "port",
            )
        if code is grpc.StatusCode.INTERNAL:
            return AdminFaultError(target, details)
        return AdminError(target, f"{code.name}: {details}")

    def _tls_hint(self, details: str) -> str:
        """Return a hint for a likely TLS mismatch between client and job, or ""."""
        if self._tls_ca_given or _is_nobody_there(details):
            return ""
        if self._is_plaintext:
            return (
                "; the client did not use TLS, since the address is loopback: if the job uses TLS, "
                "give --tls-ca"
            )
        return (
            "; the client used TLS with the system's certificate authorities: if a private CA signed "
            "the job's certificate, give --tls-ca"
        )


def _is_nobody_there(details: str) -> bool:
    return any(fragment in details.lower() for fragment in _NOBODY_THERE)


def _is_unauthenticated(error: grpc.RpcError) -> bool:
    call: Any = error
    return call.code() is grpc.StatusCode.UNAUTHENTICATED


def replicas_from_admin(
    address: str,
    token: str | Path | None = None,
    *,
    tls: Tls | None = None,
    timeout_s: float = _REPLICAS_TIMEOUT_S,
) -> Callable[[], tuple[str, ...]]:
    """Return a function that fetches host:port of a job's ready replicas, for use with PredictClient.

    The function raises the same errors as AdminClient.status(). See AdminClient for `token` and `tls`.

    Args:
        address: host:port of the job's admin service. Give several, separated by commas, on a cluster: the service
            moves if its machine is lost.
    """
    addresses = [part.strip() for part in address.split(",")]
    responded_last = 0  # an index into `addresses`

    def query_ready_replicas(index: int) -> tuple[str, ...]:
        nonlocal responded_last
        with AdminClient(addresses[index], token=token, tls=tls, timeout_s=timeout_s) as job:
            replicas = job.status().replicas
        responded_last = index
        return tuple(replica.address for replica in replicas if replica.ready and replica.address)

    def ready_replicas() -> tuple[str, ...]:
        # Try each address once, starting with the one that responded last. A timeout or an unreachable job is raised
        # only for the final address.
        start = responded_last
        *others, final = [*range(start, len(addresses)), *range(start)]
        for index in others:
            with suppress(AdminUnreachableError, AdminTimeoutError):
                return query_ready_replicas(index)
        return query_ready_replicas(final)

    return ready_replicas
