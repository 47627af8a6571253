"""Pull a batch's weights before its steps run, so that they share a round trip with the steps' first reads."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import U64
    from trilith.ps.client import RoutingClient
    from trilith.ps.messages import DensePull, PulledWeights
    from trilith.ps.shard.handle import PendingCall


class WeightRequest(NamedTuple):
    """The rows, by table, and the dense variables that a batch trains."""

    fids: Mapping[str, U64]
    dense: DensePull

    def is_same(self, other: WeightRequest) -> bool:
        """Return whether both have the very same arrays. A step that changes a batch's IDs builds new ones."""
        if self.dense != other.dense or self.fids.keys() != other.fids.keys():
            return False
        return all(fids is other.fids[table] for table, fids in self.fids.items())


class WeightPulls:
    """Starts the pulls of a learner's weights, one batch after another. Not thread-safe."""

    def __init__(self, client: RoutingClient) -> None:
        self._client = client
        # The next batch's request as it was before its steps, and its pull if that has begun.
        self._expected: WeightRequest | None = None
        self._early_pull: PendingCall[PulledWeights] | None = None
        # Some steps change the IDs of every batch, so an early pull is made only if the last batch could have used one.
        self._do_steps_keep_ids = True

    def begin_early(self, request: WeightRequest | None) -> None:
        """Start the pull that the next batch needs unless its steps change it. None means that it is unknown."""
        self._expected = request
        self._early_pull = None
        if request is not None and self._do_steps_keep_ids:
            self._early_pull = self._client.begin_pull(request.fids, dense=request.dense)

    def begin(self, request: WeightRequest) -> PendingCall[PulledWeights]:
        """Return the early pull if it matches the request, and otherwise start another one."""
        expected = self._expected
        early_pull = self._early_pull
        self._expected = self._early_pull = None

        self._do_steps_keep_ids = expected is None or expected.is_same(request)
        if early_pull is not None and self._do_steps_keep_ids:
            return early_pull
        return self._client.begin_pull(request.fids, dense=request.dense)
