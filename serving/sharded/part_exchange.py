"""Row exchange between the replicas of a partitioned model: each serves its rows and reads the others'."""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.rpc.addresses import join_host_port
from trilith.base.rpc.tokens import ClientToken, TokenSource
from trilith.serving.config import ServingConfig
from trilith.serving.sharded.other_parts import OtherParts
from trilith.serving.sharded.part import Part
from trilith.serving.sharded.part_client import TIMEOUT_S, PartClient
from trilith.serving.sharded.rows_service import RowsServer
from trilith.serving.sharded.version_rules import SpreadingVersions

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.net.access import DataAccess
    from trilith.serving.replica.replica import Replica

_POLL_S = 0.02


class PartExchange:
    """Serves one replica's model partition to its peers, and reads their partitions through `weights`."""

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
        self._clock = clock
        self._host = host or "127.0.0.1"
        self._addresses: Mapping[int, Sequence[str]] = {}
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
        )

        self._rule = SpreadingVersions(replica.model, clock)
        token = ClientToken(access.token)

        def connect(number: int) -> PartClient:
            return PartClient(
                Part(number, part.of),
                partial(self._part_addresses, number),
                self._rule,
                token=token,
                tls=access.tls,
                clock=clock,
                timeout_s=TIMEOUT_S,
            )

        clients = [
            None if number == part.number else connect(number) for number in range(1, part.of + 1)
        ]
        self.weights = OtherParts(replica, clients, self._rule)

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

    def mark_not_ready(self) -> None:
        """Keep serving rows, but tell peers to move to other replicas of this model partition."""
        self._server.mark_not_ready()

    def stop(self, linger_s: float = 0.0) -> None:
        """Close the connections to the peers, and finish their reads in flight.

        linger_s: How long to keep serving rows to peers that have not stopped yet.
        """
        self.weights.close()
        until_s = self._clock.monotonic_s() + linger_s
        while self._server.has_clients and self._clock.monotonic_s() < until_s:
            threading.Event().wait(_POLL_S)
        self._server.stop()

    def _part_addresses(self, number: int) -> Sequence[str]:
        return self._addresses.get(number, ())
