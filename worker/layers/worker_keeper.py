"""Train the layers in the worker for as long as it reads the job's whole stream."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import NotLeadingError, ShardUnavailableError
from trilith.ps.client import RoutingClient
from trilith.ps.gradients import check_push
from trilith.ps.messages import LayerUpdate
from trilith.worker.layers.keeper import LayerKeeper
from trilith.worker.layers.kept_layers import KeptLayers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.ps.dense.layer_store import LayerStore
    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.messages import DensePull, PulledWeights, Push, PushReceipt
    from trilith.ps.shard.handle import PendingCall, ShardHandle
    from trilith.worker.assigned_stream import AssignedStream

    # Returns the function that creates a store, or None if the layers should stay on these shards.
    ChooseStore = Callable[[Sequence[ShardHandle]], Callable[[], LayerStore] | None]

logger = logging.getLogger(__name__)


class WorkerKeeper(LayerKeeper):
    """A keeper that takes the layers from the shards if no other worker trains. Not thread-safe.

    layers: The specs of the whole layers, by name.
    kept: The worker's copy of the layers within keep(), or None while the shards train them.
    """

    def __init__(self, layers: Mapping[str, DenseSpec], choose_store: ChooseStore) -> None:
        self.layers = layers
        self.kept: KeptLayers | None = None
        self._choose_store = choose_store
        # This is None if the layers stay on the shards for the stream of the latest route().
        self._make_store: Callable[[], LayerStore] | None = None

    def route(self, stream: AssignedStream, client: RoutingClient) -> RoutingClient:
        is_only_worker = stream.assignment.share == 1
        self._make_store = self._choose_store(client.shards) if is_only_worker else None
        return client if self._make_store is None else _KeepingClient(client.shards, self)

    def needs_catch_up(self, stream: AssignedStream) -> bool:
        # A failover or an interrupted publication leaves the slices of one layer at different offsets.
        has_mixed_layers = stream.layer_positions is None
        return self._make_store is not None and has_mixed_layers and bool(stream.uneven)

    @contextmanager
    def keep(self, stream: AssignedStream, client: RoutingClient) -> Iterator[None]:
        positions = stream.layer_positions
        if self._make_store is not None and positions is not None:
            generation = stream.assignment.generation
            self.kept = KeptLayers(
                self.layers, self._make_store(), client.shards, positions, generation
            )

        try:
            yield
        except ShardUnavailableError, NotLeadingError:
            raise  # a publication would only wait for the same shard
        except Exception:
            # The job may end with this error, and its last checkpoint needs the layers of the earlier batches.
            # A failed publication must not replace it. After a CUDA error, for example, every copy from the GPU fails.
            try:
                self.publish()
            except Exception as error:  # noqa: BLE001
                logger.info("cannot publish the layers after an error: %s", error)
            raise
        else:
            self.publish()
        finally:
            self.discard()

    def publish(self) -> None:
        kept = self.kept
        if kept is not None:
            # After an error, some shards may have the publication and others not, so the copy is of no further use.
            self.kept = None
            kept.publish()
            self.kept = kept

    def discard(self) -> None:
        self.kept = None


class _KeepingClient(RoutingClient):
    """A client that serves the layers of pulls and pushes from the worker's copy, while the keeper has one."""

    training_pull = "views"

    def __init__(self, shards: Sequence[ShardHandle], keeper: WorkerKeeper) -> None:
        super().__init__(shards)
        self._keeper = keeper
        self._plain = RoutingClient(shards)

    def clone(self) -> RoutingClient:
        return _KeepingClient(self.shards, self._keeper)

    def begin_pull(
        self, fids: Mapping[str, U64], *, dense: DensePull
    ) -> PendingCall[PulledWeights]:
        kept = self._keeper.kept
        if kept is None or not dense:
            return self._plain.begin_pull(fids, dense=dense)

        pending = self._plain.begin_pull(fids, dense="no_layers")
        return _PullWithLayers(pending, kept.store, mode=True if dense is True else "views")

    def begin_push(self, push: Push) -> PendingCall[PushReceipt]:
        kept = self._keeper.kept
        if kept is None:
            return self._plain.begin_push(push)

        # Check first, so that the shards and the layers either both apply the batch or both reject it.
        check_push(push.rows, push.dense)
        needs_batch = kept.needs_batch(push.spans)

        layers = self._keeper.layers
        others = {key: update for key, update in push.dense.items() if key not in layers}
        pending = self._plain.begin_push(replace(push, dense=others, layers=LayerUpdate.WITHHELD))
        if needs_batch:
            kept.train(push)
        return pending


class _PullWithLayers(NamedTuple):
    """A pull from the shards that gets the layers only in result(), and so includes all pushes before that call."""

    pending: PendingCall[PulledWeights]
    store: LayerStore
    mode: DensePull

    def result(self) -> PulledWeights:
        pulled = self.pending.result()
        return replace(pulled, dense={**pulled.dense, **self.store.pull(self.mode)})
