"""The weights of another job's model on a replica that holds one part of them (docs/design/replicas.md#parts)."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.serving.errors import PartMismatchError
from trilith.serving.sharded.other_parts import OtherParts

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.serving import rows_pb2 as pb
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.weights import ModelWeights
    from trilith.serving.sharded.part_client import PartClient
    from trilith.serving.sharded.version_rules import VersionRule


class FollowedParts(OtherParts):
    """The parts of a followed model, which each replica loads and drops at its own pace. Thread-safe.

    fault: Why the parts do not form a whole model, or None. The model must get no requests while it has a fault.
    is_released: Whether this replica has stopped serving the model, and keeps its rows only for its peers.
    was_read: Set by each read of a peer.
    """

    def __init__(
        self,
        held: Replica,
        parts: Sequence[PartClient | None],
        rule: VersionRule,
        identify: Callable[[], pb.FollowedModelId],
        on_change: Callable[[], None],
    ) -> None:
        """Combine the parts like OtherParts.

        identify: Returns the ID of the weights in `held`.
        on_change: Called after `fault` has changed. A read that finds a fault raises its error only after this call.
        """
        super().__init__(held, parts, rule)
        self._identify = identify
        self._on_change = on_change
        self._fault_lock = threading.Lock()
        self.fault: str | None = None
        self.is_released = False
        self.was_read = False

    def read(self, fids: Mapping[str, U64], *, with_found: bool = False) -> ModelWeights:
        try:
            return super().read(fids, with_found=with_found)
        except PartMismatchError as error:
            self._suspend(str(error))
            raise

    def call_when_reachable(self, then: Callable[[], object]) -> bool:
        def resume() -> None:
            # The fault ends first, because `then` may retire the model that this one replaces.
            self.fault = None
            self._on_change()
            then()

        return super().call_when_reachable(resume)

    def lend_replica(self, request: pb.ReadRowsRequest) -> Replica | None:
        """Return the replica that answers a peer's request for this model, or None if its rows must not be used."""
        # With a request without tables, a peer checks whether it can start to serve the model.
        is_too_late = self.is_released and not request.tables
        if is_too_late or not self.held.ready:
            return None

        # A replica that starts just after the store was replaced loads the new model under the old one's name.
        creation_times_us = {request.followed.store_created_us, self._identify().store_created_us}
        if len(creation_times_us - {0}) > 1:
            return None

        self.was_read = True
        return self.held

    def _suspend(self, fault: str) -> None:
        """Record a fault, and end it once every part can be read again."""
        with self._fault_lock:
            if self.fault is None:
                self.fault = fault
                self._call_in_thread(lambda: None)
        self._on_change()

    def _report_waiting(self, reason: str) -> None:
        self.fault = reason
        self._on_change()
