"""Row exchange between the replicas of a partitioned model: each serves its rows and reads the others'."""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.tokens import ClientToken, TokenSource
from trilith.serving import rows_pb2 as pb
from trilith.serving.config import ServingConfig
from trilith.serving.sharded.followed_parts import FollowedParts
from trilith.serving.sharded.other_parts import OtherParts
from trilith.serving.sharded.part import Part
from trilith.serving.sharded.part_client import TIMEOUT_S, PartClient
from trilith.serving.sharded.rows_service import RowsServer
from trilith.serving.sharded.version_rules import FollowedVersions, SpreadingVersions

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.net.access import DataAccess
    from trilith.ps.store.lineage import Lineage
    from trilith.serving.replica.replica import Replica
    from trilith.serving.server.served_models import FollowedModel
    from trilith.serving.sharded.version_rules import VersionRule

_POLL_S = 0.02
# Replicas remove or replace a model at different moments. Its rows stay until nobody has read them for this long.
_UNREAD_S = 10.0


class PartExchange:
    """Serves one part of each of a replica's models to its peers, and reads their parts. Thread-safe.

    weights: The weights of the job's own model. follow() returns those of other jobs' models.
    """

    def __init__(
        self,
        replica: Replica,
        part: Part,
        access: DataAccess,
        config: ServingConfig,
        clock: Clock,
        host: str | None,
    ) -> None:
        """Create the exchange.

        access: The credentials that replicas share.
        config: The Predict server's limits.
        host: The address at which peers reach this replica, or None for loopback.
        """
        self.part = part
        self._access = access
        self._clock = clock
        self._host = host or "127.0.0.1"
        self._addresses: Mapping[int, Sequence[str]] = {}

        # The key is a model's name and the version that added it. Writers hold the lock, and readers do not.
        self._followed: dict[tuple[str, int], FollowedParts] = {}
        self._lock = threading.Lock()
        self._stopped = threading.Event()

        self._server = RowsServer(
            replica,
            part,
            ServingConfig(
                host=self._host,
                threads=config.threads,
                max_ids=config.max_ids,
                max_concurrent_requests=config.max_concurrent_requests,
                grace_s=config.grace_s,
                tls=access.tls,
                tokens=(TokenSource(access.token),),
            ),
            find_followed=self._find_followed,
        )
        self._rule = SpreadingVersions(replica.model, clock)
        self.weights = OtherParts(replica, self._connect(self._rule), self._rule)

    @property
    def address(self) -> str:
        """The host:port at which peers read this part's rows. Raises ServerStartError before start()."""
        return join_host_port(self._host, self._server.port)

    def start(self) -> None:
        """Start the row server on a free port. Raises ServerStartError."""
        self._server.start()

    def set_peers(self, rows_at: Mapping[int, Sequence[str]], *, publishing: bool) -> None:
        """Set the addresses of the replicas that hold each model partition, and whether publishing is on."""
        self._addresses = rows_at
        self._rule.pause(paused=not publishing)

    def follow(
        self,
        model: FollowedModel,
        replica: Replica,
        lineage: Lineage,
        on_change: Callable[[], None],
    ) -> FollowedParts:
        """Serve this part of another job's model to the peers until it is released, and return all of its weights.

        replica: Holds this part. lineage: The store that it reads. on_change: See FollowedParts.
        """

        def identify() -> pb.FollowedModelId:
            return pb.FollowedModelId(
                name=model.name, added=model.added, store_created_us=lineage.store_created_us
            )

        rule = FollowedVersions(replica, self._clock)
        weights = FollowedParts(replica, self._connect(rule, identify), rule, identify, on_change)
        with self._lock:
            self._followed[model.name, model.added] = weights
            if self._stopped.is_set():
                weights.close()
        return weights

    def release_all_except(self, kept: Container[FollowedParts | None]) -> None:
        """Drop the models that this replica no longer serves, once its peers stop reading them. Does not block."""
        with self._lock:
            for weights in self._followed.values():
                if weights not in kept and not weights.is_released:
                    weights.is_released = True
                    drop = partial(self._drop_when_unread, weights)
                    threading.Thread(target=drop, name="release", daemon=True).start()

    def mark_not_ready(self) -> None:
        """Keep serving rows, but tell peers to move to other replicas of this model partition."""
        self._server.mark_not_ready()

    def stop(self, linger_s: float = 0.0) -> None:
        """Close the connections to the peers, and finish their reads in flight.

        linger_s: How long to keep serving rows to peers that have not stopped yet.
        """
        with self._lock:
            self._stopped.set()
            for weights in (self.weights, *self._followed.values()):
                weights.close()

        until_s = self._clock.monotonic_s() + linger_s
        while self._server.has_clients and self._clock.monotonic_s() < until_s:
            threading.Event().wait(_POLL_S)
        self._server.stop()

    def _connect(
        self, rule: VersionRule, followed: Callable[[], pb.FollowedModelId] | None = None
    ) -> list[PartClient | None]:
        """Return a model's client for each part, with None for this part.

        Each model has its own clients, because a server that lacks one model must not be avoided for the others.
        """

        def connect(part: Part) -> PartClient:
            return PartClient(
                part,
                partial(self._part_addresses, part.number),
                rule,
                token=ClientToken(self._access.token),
                followed=followed,
                tls=self._access.tls,
                clock=self._clock,
                timeout_s=TIMEOUT_S,
            )

        parts = (Part(number, self.part.of) for number in range(1, self.part.of + 1))
        return [None if part == self.part else connect(part) for part in parts]

    def _find_followed(self, request: pb.ReadRowsRequest) -> Replica | None:
        weights = self._followed.get((request.followed.name, request.followed.added))
        return None if weights is None else weights.lend_replica(request)

    def _drop_when_unread(self, weights: FollowedParts) -> None:
        weights.was_read = True
        while weights.was_read and not self._stopped.is_set():
            weights.was_read = False
            self._stopped.wait(_UNREAD_S)
        weights.close()

        # After stop(), peers may still finish their requests.
        with self._lock:
            if not self._stopped.is_set():
                self._followed = {
                    key: other for key, other in self._followed.items() if other is not weights
                }

    def _part_addresses(self, number: int) -> Sequence[str]:
        return self._addresses.get(number, ())
