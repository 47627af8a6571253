"""The interface that hides from the training loop where a model's layers are trained."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from trilith.ps.client import RoutingClient
    from trilith.worker.assigned_stream import AssignedStream


class LayerKeeper:
    """Decides where the layers are trained. This base class leaves them on the shards.

    Learners pull weights and push gradients through the client of route(), wherever the layers are.
    """

    def route(self, stream: AssignedStream, client: RoutingClient) -> RoutingClient:  # noqa: ARG002
        """Return the client with which to train on a stream whose partitions were just claimed."""
        return client

    def needs_catch_up(self, stream: AssignedStream) -> bool:  # noqa: ARG002
        """Return whether lagging shards must catch up before keep() can take the layers."""
        return False

    def keep(self, stream: AssignedStream, client: RoutingClient) -> AbstractContextManager[None]:  # noqa: ARG002
        """Return the context in which to train. At its end, the shards have the trained layers."""
        return nullcontext()

    def publish(self) -> None:
        """Bring the shards' layers up to the last push. Call this between batches. Shard errors propagate."""

    def discard(self) -> None:
        """Give up the training since the last publication, because a shard cannot be reached. A replay repeats it."""


ON_SHARDS = LayerKeeper()
