"""Fetch the embeddings that a replica does not hold from the servers of other partitions, in parallel."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.routing import route_fids
from trilith.ps.shard.buckets import even_shard_map
from trilith.serving.errors import PartAwayError, PartBusyError, PartMismatchError, ServingError
from trilith.serving.replica.weights import ModelWeights
from trilith.serving.sharded.version_rules import oldest_version

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, U64, Bool
    from trilith.serving.client.service_client import InFlightCall
    from trilith.serving.replica.freshness import ModelVersion
    from trilith.serving.replica.replica import Replica
    from trilith.serving.sharded.part_client import PartClient
    from trilith.serving.sharded.version_rules import VersionRule

logger = logging.getLogger(__name__)

# The retry interval for parts that are not reachable yet.
_AGAIN_S = 0.2
# A job's replicas start together and usually find each other in a second or two, so do not warn at once.
_SILENT_TRIES = 25


class OtherParts:
    """A thread-safe source of weights that combines the local replica `held` with remote model partitions.

    Each row is read either before or after a concurrent update. A response reports the version of the
    partition that is furthest behind.
    """

    def __init__(
        self, held: Replica, parts: Sequence[PartClient | None], rule: VersionRule
    ) -> None:
        """Combine the local replica `held` with `parts`, which has a client per partition (None for `held`).

        rule: Decides which model versions may be combined in one response.
        """
        self.held = held
        self._parts = tuple(parts)
        # The index of the local partition, or None if all rows are remote.
        self._own_part = next(
            (number for number, part in enumerate(self._parts) if part is None), None
        )
        self._shard_map = even_shard_map(len(self._parts))
        self._rule = rule
        self._cached_version: tuple[tuple[ModelVersion, ...], ModelVersion] | None = None
        self._closed = threading.Event()

    def read(self, fids: Mapping[str, U64], *, with_found: bool = False) -> ModelWeights:
        """Read rows from all model partitions. Raises PartAwayError or PartBusyError if one cannot respond."""
        # A route has a table's IDs grouped by partition. shard_slice(part) selects one group in `route.fids`, and
        # that group's original positions in `route.order`. Partitions count from 0 here.
        routes = {
            table: route_fids(ids, self._shard_map, len(self._parts)) for table, ids in fids.items()
        }

        # Start the remote reads first, so that they overlap with the local one.
        requested: list[tuple[int, PartClient, dict[str, U64], InFlightCall]] = []
        for part, client in enumerate(self._parts):
            if client is not None:
                owned = {
                    name: route.fids[route.shard_slice(part)] for name, route in routes.items()
                }
                owned = {name: wanted for name, wanted in owned.items() if wanted.size}
                if owned:
                    begun = client.begin_read(owned, with_found=with_found)
                    requested.append((part, client, owned, begun))

        if self._own_part is None:  # the local read still gives the dense weights and the widths
            local_fids = {name: route.fids[:0] for name, route in routes.items()}
        else:
            local_fids = {
                name: route.fids[route.shard_slice(self._own_part)]
                for name, route in routes.items()
            }
        held = self.held.read(local_fids, with_found=with_found)
        self._check_version(held.version)

        # Scatter the local rows, and then each response's, to the positions of their IDs in `fids`.
        rows: dict[str, F32] = {}
        found: dict[str, Bool] = {name: np.empty(len(fids[name]), np.bool_) for name in held.found}
        unknown = dict(held.unknown)
        for name, route in routes.items():
            local_rows = held.rows[name]
            rows[name] = np.empty((len(route.fids), local_rows.shape[1]), np.float32)
            if self._own_part is not None:
                positions = route.order[route.shard_slice(self._own_part)]
                rows[name][positions] = local_rows
                if with_found:
                    found[name][positions] = held.found[name]

        versions = [held.version]
        for part, client, owned, begun in requested:
            response = client.finish_read(begun)
            versions.append(response.version)
            # A response lists its tables in the order of the request, each as the bytes of float32[IDs, width].
            for name, remote in zip(owned, response.tables, strict=True):
                route = routes[name]
                weights = remote.weights
                table_rows = rows[name]
                if len(weights) != owned[name].size * table_rows.shape[1] * table_rows.itemsize:
                    raise ServingError(
                        f"the server for model part {client.part} returned rows of the wrong width for "
                        f"table {name!r}"
                    )
                remote_rows = np.frombuffer(weights, "<f4").reshape(-1, table_rows.shape[1])
                positions = route.order[route.shard_slice(part)]
                table_rows[positions] = remote_rows
                if with_found:
                    found[name][positions] = np.frombuffer(remote.found, np.bool_)
                unknown[name] += remote.unknown
        return ModelWeights(rows, held.dense, unknown, self._oldest_version(tuple(versions)), found)

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Call `callback` once this replica and the servers of all other model partitions are ready."""
        self.held.when_ready(partial(self._call_in_thread, callback))

    def call_when_reachable(self, then: Callable[[], object]) -> bool:
        """Wait until all model partitions are reachable, and call `then`. Return False if close() comes first."""
        return self.wait_reachable(self._closed, self._report_waiting, then, _SILENT_TRIES)

    def wait_reachable(
        self,
        stop: threading.Event,
        notify: Callable[[str], None],
        then: Callable[[], object],
        silent_tries: int = 0,
    ) -> bool:
        """Wait until all model partitions are reachable, and call `then`. Return False if `stop` is set first.

        `then` is retried if a partition fails. After `silent_tries` attempts, `notify` gets each new reason.
        """
        reported = ""
        tries = 0
        while not stop.is_set():
            try:
                self.check_reachable()
                then()
            except (PartAwayError, PartBusyError) as error:
                if str(error) != reported and tries >= silent_tries:
                    reported = str(error)
                    notify(f"not serving yet: {reported}")
                tries += 1
                stop.wait(_AGAIN_S)
            else:
                return True
        return False

    def check_reachable(self) -> None:
        """Check that every model partition can be read. Raises PartAwayError or PartBusyError if one cannot."""
        for client in self._parts:
            if client is not None:
                client.finish_read(client.begin_read({}))
        if self.held.ready:
            self._check_version(self.held.version())

    def close(self) -> None:
        self._closed.set()
        for client in self._parts:
            if client is not None:
                client.close()

    def _report_waiting(self, reason: str) -> None:
        logger.warning(reason)

    def _call_in_thread(self, callback: Callable[[], None]) -> None:
        threading.Thread(
            target=self.call_when_reachable, args=(callback,), name="parts", daemon=True
        ).start()

    def _check_version(self, version: ModelVersion) -> None:
        """Raise PartMismatchError if this replica's model version is too old to combine with other partitions."""
        why = self._rule.rejection_reason(version)
        if why is not None:
            raise PartMismatchError(
                "this server's model version cannot be combined with those of the servers that hold "
                f"the other parts of the model: {why}"
            )

    def _oldest_version(self, versions: tuple[ModelVersion, ...]) -> ModelVersion:
        """Return the oldest version, reusing the same object so that its serialized form stays cached."""
        last = self._cached_version  # the last input and its result, which threads replace together
        if last is not None and last[0] == versions:
            return last[1]
        oldest = oldest_version(versions)
        self._cached_version = versions, oldest
        return oldest
