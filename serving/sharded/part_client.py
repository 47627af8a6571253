"""The client of one part of a model: reads its rows from whichever of its servers answers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.ps.net.connection import MOST_BYTES
from trilith.serving import rows_pb2 as pb
from trilith.serving import rows_pb2_grpc as pb_grpc
from trilith.serving.client.service_client import RetrySettings, ServiceClient
from trilith.serving.client.upstream import Service, Upstream
from trilith.serving.errors import NoReplicaError
from trilith.serving.replica.freshness import ModelVersion, ShardVersion

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import OwnToken
    from trilith.serving.client.service_client import BegunCall
    from trilith.serving.sharded.part import Part
    from trilith.serving.sharded.version_rules import VersionRule

_ROWS = Service(pb.DESCRIPTOR.services_by_name["Rows"], pb_grpc.RowsStub, MOST_BYTES)

# Of a read with all its retries: whoever waits for the prediction has a deadline too.
TIMEOUT_S = 2.0
# A copy is asked as well where a server has not answered within this.
HEDGE_AFTER_S = 0.1
# Whoever asks for the prediction tries again by himself, elsewhere.
_RETRY = RetrySettings(rounds=2)
# Versions that are remembered: a new one comes with every block.
_MOST_VERSIONS = 64


class PartRows(NamedTuple):
    """weights: of each table that was asked for, in that order, the bytes of float32[n, width]. unknown: how many have no row."""

    weights: Sequence[bytes]
    unknown: Sequence[int]
    version: ModelVersion


class PartClient(ServiceClient):
    """Reads rows of one part; see ServiceClient."""

    def __init__(
        self,
        part: Part,
        targets: Sequence[str] | Callable[[], Sequence[str]],
        rule: VersionRule,
        *,
        token: OwnToken,
        tls: Tls | None = None,
        clock: Clock | None = None,
        timeout_s: float = TIMEOUT_S,
        hedge_after_s: float = HEDGE_AFTER_S,
    ) -> None:
        """targets: servers that hold the part. rule: a server whose version it refuses is passed over.

        Raises ConfigError without targets.
        """
        self.part = part
        self._rule = rule
        self._versions: dict[bytes, ModelVersion] = {}
        super().__init__(
            targets,
            lambda target, clock: Upstream(target, token, tls, clock, _ROWS),
            timeout_s=timeout_s,
            retry=_RETRY,
            hedge_after_s=hedge_after_s,
            clock=clock,
        )

    def begin(self, fids: Mapping[str, U64]) -> BegunCall:
        """Ask for rows by table, fids uint64[n] of this part; finish() gives them."""
        tables = [pb.WantedRows(table=name, fids=ids.tobytes()) for name, ids in fids.items()]
        request = pb.ReadRowsRequest(part=self.part.number, parts=self.part.of, tables=tables)
        return self._begin("Read", request)

    def finish(self, begun: BegunCall) -> PartRows:
        """The rows that were asked for. Raises PredictError."""
        answer: pb.ReadRowsResponse = self._finish(begun)
        return PartRows(
            [rows.weights for rows in answer.tables],
            [rows.unknown for rows in answer.tables],
            self._version(answer.version),
        )

    def _accepted(self, answer: Any, server: Upstream) -> Any:
        why = self._rule.refusal(self._version(answer.version))
        if why is not None:
            server.bench()
            raise NoReplicaError(why, server.target)
        return answer

    def _version(self, message: pb.HeldVersion) -> ModelVersion:
        """The same object for the same version."""
        written = message.SerializeToString()
        known = self._versions.get(written)
        if known is None:
            if len(self._versions) >= _MOST_VERSIONS:
                self._versions = {}
            known = self._versions[written] = ModelVersion(
                message.model,
                tuple(
                    ShardVersion(
                        number, shard.generation, shard.epoch, shard.event_ts_us, shard.sealed_us
                    )
                    for number, shard in enumerate(message.shards)
                ),
            )
        return known
