"""The client for one partition of a model's embeddings, which reads from any server that holds it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.ps.net.connection import MOST_BYTES
from trilith.serving import rows_pb2 as pb
from trilith.serving import rows_pb2_grpc as pb_grpc
from trilith.serving.client.service_client import RetrySettings, ServiceClient
from trilith.serving.client.upstream import Service, Upstream
from trilith.serving.errors import (
    BusyError,
    NoReplicaError,
    PartAwayError,
    PartBusyError,
    PartMismatchError,
    PredictError,
    ServingError,
)
from trilith.serving.replica.freshness import ModelVersion, ShardVersion

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import ClientToken
    from trilith.serving.client.service_client import InFlightCall
    from trilith.serving.sharded.part import Part
    from trilith.serving.sharded.store_secret import StoreSecret
    from trilith.serving.sharded.version_rules import VersionRule

_ROWS = Service(pb.DESCRIPTOR.services_by_name["Rows"], pb_grpc.RowsStub, MOST_BYTES)

# The deadline of a read including retries. The waiting prediction has its own deadline too.
TIMEOUT_S = 2.0
# The delay after which the read is also sent to another server of the same part.
HEDGE_AFTER_S = 0.1
# Few retries, because the prediction's client retries on another server anyway.
_RETRY = RetrySettings(rounds=2)
# The size of the version cache. Every block brings a new version.
_MOST_VERSIONS = 64

_DENIED = (
    "the part has read other checkpoint files than this server; if this lasts, start all servers "
    "again on the same store"
)
_MISSING = "the part has not loaded this model yet, or no longer has it"


class PartRows(NamedTuple):
    """A model partition's response: the rows of each requested table, and their version."""

    tables: Sequence[pb.HeldRows]
    version: ModelVersion


class _Rejection(NamedTuple):
    """The reason why a server's response could not be used, and the monotonic time of that response."""

    reason: str
    at_s: float


class PartClient(ServiceClient):
    """A client that reads one partition of a model's embeddings, with failover and hedged requests."""

    def __init__(
        self,
        part: Part,
        targets: Sequence[str] | Callable[[], Sequence[str]],
        rule: VersionRule,
        *,
        token: ClientToken,
        followed: Callable[[], pb.FollowedModelId] | None = None,
        secret: StoreSecret | None = None,
        tls: Tls | None = None,
        clock: Clock | None = None,
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        """Connect to the servers that hold one partition of the embeddings.

        rule: Decides which model versions are acceptable. Servers with other versions are skipped.
        followed: Identifies the model to read, if another job trains it.
        secret: The proof of access to the store, which frozen servers require.
        Raises ConfigError if there are no targets.
        """
        self.part = part
        self._rule = rule
        self._followed = followed
        self._secret = secret
        self._last_rejection: _Rejection | None = None
        self._versions: dict[bytes, ModelVersion] = {}
        super().__init__(
            targets,
            lambda target, clock: Upstream(target, token, tls, clock, _ROWS),
            timeout_s=timeout_s,
            retry=_RETRY,
            hedge_after_s=HEDGE_AFTER_S,
            clock=clock,
        )

    def begin_read(self, fids: Mapping[str, U64], *, with_found: bool = False) -> InFlightCall:
        """Start reading the given feature IDs (uint64[n] by table). Call finish_read() for the result."""
        tables = [pb.WantedRows(table=name, fids=ids.tobytes()) for name, ids in fids.items()]
        request = pb.ReadRowsRequest(
            part=self.part.number,
            parts=self.part.of,
            tables=tables,
            with_found=with_found,
            secrets=() if self._secret is None else self._secret.values,
            followed=None if self._followed is None else self._followed(),
        )
        return self._start_call("Read", request)

    def finish_read(self, begun: InFlightCall) -> PartRows:
        """Wait for a read that begin_read() started, and return its rows.

        Raises PartMismatchError, PartBusyError or PartAwayError if no server of the part can provide them.
        """
        try:
            response: pb.ReadRowsResponse = self._finish_call(begun)
        except PredictError as error:
            raise self._explain_failure(error, begun) from error
        return PartRows(response.tables, self._decode_version(response.version))

    def _explain_failure(self, error: PredictError, begun: InFlightCall) -> ServingError:
        """Return the error of a failed read. `error` comes from the last server that it tried."""
        prefix = f"cannot read part {self.part} of the model"
        if isinstance(error, BusyError):
            return PartBusyError(f"{prefix}: {error}")

        # The last server may be down, although another one has responded since the read began.
        rejection = self._last_rejection
        if rejection is not None and rejection.at_s + self._timeout_s >= begun.deadline_s:
            return PartMismatchError(f"{prefix}: {rejection.reason}")
        return PartAwayError(f"{prefix}: {error}")

    def _validate_response(self, response: Any, server: Upstream) -> Any:
        version = self._decode_version(response.version)
        why = _MISSING if response.missing else self._rule.rejection_reason(version)
        if why is None and response.denied:
            why = _DENIED
            if self._secret is not None:
                self._secret.refresh()  # the part may have started after the files were rewritten
        if why is not None:
            server.mark_unavailable()
            error = NoReplicaError(why, server.target)
            self._last_rejection = _Rejection(str(error), self._clock.monotonic_s())
            raise error
        return response

    def _decode_version(self, message: pb.HeldVersion) -> ModelVersion:
        """Convert a version message, returning the same object for equal versions."""
        serialized = message.SerializeToString()
        version = self._versions.get(serialized)
        if version is None:
            if len(self._versions) >= _MOST_VERSIONS:
                self._versions = {}
            version = self._versions[serialized] = ModelVersion(
                message.model,
                tuple(
                    ShardVersion(
                        number, shard.generation, shard.epoch, shard.event_ts_us, shard.sealed_us
                    )
                    for number, shard in enumerate(message.shards)
                ),
            )
        return version
