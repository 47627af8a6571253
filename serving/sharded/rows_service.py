"""The Rows service, through which a server shares its partition of the embeddings with other servers."""

from __future__ import annotations

import logging
import uuid
from typing import TYPE_CHECKING

import grpc
import numpy as np

from trilith.base.rpc.grpc_server import GrpcServer, GrpcSettings
from trilith.base.rpc.metadata import abort_call
from trilith.serving import rows_pb2 as pb
from trilith.serving import rows_pb2_grpc as pb_grpc
from trilith.serving.errors import NotReadyError
from trilith.serving.server.model_server import ModelServer

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import U64
    from trilith.serving.config import ServingConfig
    from trilith.serving.replica.freshness import ModelVersion
    from trilith.serving.replica.replica import Replica
    from trilith.serving.sharded.part import Part
    from trilith.serving.sharded.store_secret import StoreSecret

    # Returns the replica from which to answer a request for another job's model, or None if there is none.
    FindFollowed = Callable[[pb.ReadRowsRequest], Replica | None]

logger = logging.getLogger(__name__)

SERVICE = pb.DESCRIPTOR.services_by_name["Rows"].full_name
FID_BYTES = 8
# The size allowed for a request in addition to its IDs.
_HEAD_BYTES = 64 << 10


class RowsService(pb_grpc.RowsServicer):
    """The thread-safe gRPC service that reads one part of each of a server's models."""

    def __init__(
        self, replica: Replica, part: Part, secret: StoreSecret | None, find_followed: FindFollowed
    ) -> None:
        self._replica = replica
        self._part = part
        self._secret = secret
        self._find_followed = find_followed
        # The latest version of each model and its message, by name. The job's own model has the empty name.
        self._cached_versions: dict[str, tuple[ModelVersion, pb.HeldVersion]] = {}

    def Read(  # noqa: N802  # gRPC calls this name
        self, request: pb.ReadRowsRequest, context: grpc.ServicerContext
    ) -> pb.ReadRowsResponse:
        if (request.part, request.parts) != (self._part.number, self._part.of):
            abort_call(
                context,
                grpc.StatusCode.FAILED_PRECONDITION,
                f"this server holds part {self._part}, not {request.part}/{request.parts}; check the "
                "addresses of the parts",
            )

        try:
            return self._read_requested_rows(request)
        except NotReadyError as error:
            abort_call(context, grpc.StatusCode.UNAVAILABLE, str(error))
        except ValueError as error:  # including UnknownTableError
            abort_call(context, grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except Exception:
            incident = uuid.uuid4().hex
            logger.exception("cannot read rows, incident %s", incident)
            why = f"internal error; the server's log has the details under incident {incident}"
            abort_call(context, grpc.StatusCode.INTERNAL, why)

    def warm_up_model(self) -> None:
        """Read a row of each table, so that no request waits for compilation. Needs a ready replica."""
        self._replica.read(
            {table: np.zeros(1, np.uint64) for table in self._replica.store_factories}
        )

    def _read_requested_rows(self, request: pb.ReadRowsRequest) -> pb.ReadRowsResponse:
        if self._secret is not None and not self._secret.admits(request.secrets):
            version = self._encode_version("", self._replica.version())
            return pb.ReadRowsResponse(version=version, denied=True)

        replica = self._find_followed(request) if request.HasField("followed") else self._replica
        if replica is None:
            # A server that starts loads the live model first. Its peers must wait for that, and not replace the model.
            if not self._replica.ready:
                raise NotReadyError("the server is still loading its models; try again shortly")
            return pb.ReadRowsResponse(missing=True)

        fids: dict[str, U64] = {}
        for wanted in request.tables:
            if wanted.table in fids:
                raise ValueError(f"table {wanted.table!r} is requested twice")
            if len(wanted.fids) % FID_BYTES:
                raise ValueError(
                    f"the request has {len(wanted.fids)} bytes of feature IDs, which is not a whole "
                    "number of 8-byte IDs"
                )
            fids[wanted.table] = np.frombuffer(wanted.fids, "<u8")

        weights = replica.read(fids, with_found=request.with_found)
        return pb.ReadRowsResponse(
            version=self._encode_version(request.followed.name, weights.version),
            tables=[
                pb.HeldRows(
                    weights=rows.astype("<f4", copy=False).tobytes(),
                    unknown=weights.unknown[table],
                    found=weights.found[table].tobytes() if request.with_found else b"",
                )
                for table, rows in weights.rows.items()
            ],
        )

    def _encode_version(self, name: str, version: ModelVersion) -> pb.HeldVersion:
        """Convert a version of the model `name` to its message, caching the latest."""
        cached = self._cached_versions.get(name)
        if cached is not None and cached[0] is version:
            return cached[1]

        message = pb.HeldVersion(
            model=version.model,
            shards=[
                pb.HeldShard(
                    generation=shard.generation,
                    epoch=shard.epoch,
                    event_ts_us=shard.event_ts_us,
                    sealed_us=shard.sealed_us,
                )
                for shard in version.shards
            ],
        )
        self._cached_versions[name] = version, message
        return message


class RowsServer(ModelServer):
    """An in-process Rows server, healthy once its replica is ready. Start and stop it from one thread."""

    def __init__(
        self,
        replica: Replica,
        part: Part,
        config: ServingConfig,
        secret: StoreSecret | None = None,
        find_followed: FindFollowed = lambda _: None,
    ) -> None:
        """Create the server. `config` sets its address, access and limits, up to max_ids IDs per request.

        secret: Callers must know it too. It may be None only if clients lack the tokens of `config`.
        find_followed: Finds the models of other jobs. `replica` holds the job's own.
        """
        super().__init__(config)
        self._replica = replica
        self._service = RowsService(replica, part, secret, find_followed)
        self._server = GrpcServer(
            SERVICE,
            GrpcSettings(
                config.host,
                config.port,
                config.threads,
                max_calls=config.max_concurrent_requests,
                max_message_bytes=config.max_ids * FID_BYTES + _HEAD_BYTES,
                tls=config.tls,
                tokens=config.tokens,
                bounds_wait=True,
            ),
            lambda server: pb_grpc.add_RowsServicer_to_server(self._service, server),
        )

    def start(self) -> None:
        """Start listening. Raises ServerStartError if the address or the certificate is unusable."""
        super().start()
        self._replica.when_ready(self._on_replica_ready)

    @property
    def has_clients(self) -> bool:
        """Whether any server still reads from this one. Each watches its health until it closes its connection."""
        return self._server.health.is_watched

    def _on_replica_ready(self) -> None:
        if not self._stopping:
            self._service.warm_up_model()
            self.mark_ready()
