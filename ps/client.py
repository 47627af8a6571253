"""A client that routes pulls and pushes to several shards behind the interface of a single shard."""

from __future__ import annotations

from collections import defaultdict
from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, Protocol

from trilith.ps.dense.slices import Slice, is_large_enough_to_slice, join_weights, parse_slice_key
from trilith.ps.exchange.rounds import LinkedShard, LinkedShards, coalesce_requests
from trilith.ps.gradients import check_push
from trilith.ps.messages import BATCH_SHARE, STEP_SCALES, WITH_STATE, PushReceipt
from trilith.ps.recycling import RecycledMemory
from trilith.ps.routing import DirectShards
from trilith.ps.shard.buckets import dense_owner_shard, even_shard_map
from trilith.ps.shard.handle import ShardHandle, collect_results
from trilith.ps.stream import min_positions

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from trilith.base.arrays import F32, U64
    from trilith.ps.messages import DensePull, ExamplePush, PulledWeights, Push
    from trilith.ps.shard.handle import PendingCall
    from trilith.ps.stream import Positions

# These keys of a push's dense gradients are not variables. They hold settings of the optimizer step.
_STEP_SETTINGS = (BATCH_SHARE, STEP_SCALES)


class ShardGroup(Protocol):
    """Sends each of several shards the rows of its own feature IDs."""

    def begin_pull(
        self, fids: Mapping[str, U64], *, dense: DensePull
    ) -> PendingCall[PulledWeights]:
        """Start a pull. Without `dense`, only the shards that own a requested ID get a request. Slices are not joined."""
        ...

    def begin_push(
        self, push: Push, dense: Mapping[int, Mapping[str, F32]], only: Sequence[int] | None
    ) -> PendingCall[list[PushReceipt]]:
        """Start a push to all shards or to those in `only`, whose receipts are the result. `dense` is by shard."""
        ...


class _ConvertedCall[T, Result](NamedTuple):
    """A call whose result passes through a function."""

    pending: PendingCall[T]
    convert: Callable[[T], Result]

    def result(self) -> Result:
        return self.convert(self.pending.result())


def merge_receipts(receipts: Sequence[PushReceipt]) -> PushReceipt:
    return PushReceipt(
        applied=any(receipt.applied for receipt in receipts),
        rows_created=sum(receipt.rows_created for receipt in receipts),
        rows_rejected=sum(receipt.rows_rejected for receipt in receipts),
    )


class RoutingClient(ShardHandle):
    """A ShardHandle for the whole model, built from one handle per shard, in shard order.

    Requests go out to all shards before any response is awaited. The client is not thread-safe, but one
    thread may collect the result of a request that another thread began.
    """

    # The number of workers that take turns at the same partitions, including this client's worker.
    workers = 1
    # How a learner pulls dense variables that it reads until its push, while earlier pushes may still be in flight.
    training_pull: DensePull = True

    def __init__(self, shards: Sequence[ShardHandle]) -> None:
        self.shards = tuple(shards)
        linked = [shard for shard in shards if isinstance(shard, LinkedShard)]
        # Whether the shards are in other processes, so that each round trip has a cost of its own.
        self.is_remote = len(linked) == len(self.shards)
        self._group: ShardGroup = LinkedShards(linked) if self.is_remote else DirectShards(shards)
        self._shard_map = even_shard_map(len(self.shards))
        # A cache of the shard that owns each unsliced dense variable.
        self._dense_owners: dict[str, int] = {}
        # The names of the dense variables that are split across all shards. None until the first pull of dense variables.
        self._sliced: frozenset[str] | None = None
        # The buffers in which pulls reassemble the sliced variables, by name.
        self._joined_memory = defaultdict[str, RecycledMemory](RecycledMemory)

    def clone(self) -> RoutingClient:
        """Return another client that reads the same weights, for use beside a learner's second thread."""
        return RoutingClient(self.shards)

    def push(self, push: Push) -> PushReceipt:
        """Send a batch's gradients to the shards that own them, and its stream offsets to every shard.

        Gradients are validated before any are sent, so an invalid batch is dropped entirely. A failed call is
        safe to retry, because shards ignore a push that they have applied. The result's `applied` is True if
        any shard applied the push. Raises ShapeError, NonFiniteGradientError, or a shard's error.
        """
        return self.begin_push(push).result()

    def begin_pull(
        self, fids: Mapping[str, U64], *, dense: DensePull
    ) -> PendingCall[PulledWeights]:
        """Start a pull, with at most one request per shard."""
        if len(self.shards) == 1:
            return self.shards[0].begin_pull(fids, dense=dense)
        pending = self._group.begin_pull(fids, dense=dense)
        if not dense:
            return pending

        # A pull that omits layers cannot show which variables are sliced.
        join = join_weights if dense in ("small", "no_layers") else self._join_dense_slices
        return _ConvertedCall(pending, lambda pulled: replace(pulled, dense=join(pulled.dense)))

    def begin_push(self, push: Push) -> PendingCall[PushReceipt]:
        """Start a push. If it is rejected, the caller must also discard any pushes that it sent later."""
        if len(self.shards) == 1:
            return self.shards[0].begin_push(push)
        return _ConvertedCall(self._begin_parts(push), merge_receipts)

    def _begin_parts(
        self, push: Push, only: Sequence[int] | None = None
    ) -> PendingCall[list[PushReceipt]]:
        """Send all shards, or those in `only`, their parts of a push. The result has their receipts."""
        if len(self.shards) == 1:
            return _ConvertedCall(self.shards[0].begin_push(push), lambda receipt: [receipt])
        # Check the whole push first, or only some shards might reject it.
        check_push(push.rows, push.dense)
        return self._group.begin_push(push, self._split_dense(push.dense), only)

    def in_stream_order(self, examples: ExamplePush) -> AbstractContextManager[ExamplePush]:
        """Return the context manager in which a worker calls train_examples() on a shard, instead of sending a push.

        It yields the examples to train on. A subclass for workers that take turns first waits for all earlier batches.
        """
        return nullcontext(examples)

    def wait_for_others(self) -> bool:
        """If workers take turns, wait until the shards have applied all earlier batches, and return True.

        This class serves workers that do not take turns, so it returns False at once.
        """
        return False

    def coalesce_requests(self) -> AbstractContextManager[None]:
        """Return a context in which this thread's requests share a round trip (ps.exchange.rounds.coalesce_requests)."""
        return coalesce_requests()

    def fence(self, owners: Mapping[str, int]) -> None:
        """Send every shard each stream partition's fencing token, so that it rejects replaced workers."""
        for shard in self.shards:
            shard.fence(owners)

    def close(self) -> None:
        for shard in self.shards:
            shard.close()

    def positions(self) -> Positions:
        """Return the offset at which to resume each partition, which is the lowest that any shard has reached."""
        return min_positions(self.positions_by_shard())

    def positions_by_shard(self) -> tuple[Positions, ...]:
        """Return the stream offsets of every shard, in shard order. A missing partition has offset 0.

        A resuming worker starts at the lowest offset, and must split its batches at each shard's offset.
        """
        reached = [shard.positions() for shard in self.shards]
        partitions = sorted({partition for positions in reached for partition in positions})
        return tuple({name: positions.get(name, 0) for name in partitions} for positions in reached)

    def layer_lag_by_shard(self) -> list[Positions]:
        """Return the offsets of each shard's layers in the partitions in which they are behind the shard's own."""
        pulls = [shard.begin_pull({}, dense="layer_lag") for shard in self.shards]
        return [pulled.layer_lag or {} for pulled in collect_results(pulls)]

    def _join_dense_slices(self, pulled: Mapping[str, F32]) -> Mapping[str, F32]:
        """Reassemble the sliced variables of a pull. The first pull that has dense variables also sets `_sliced`."""
        if self._sliced is None and pulled:
            self._sliced = frozenset(
                piece.name for piece in map(parse_slice_key, pulled) if piece is not None
            )
        return join_weights(pulled, self._joined_memory) if self._sliced else pulled

    def _split_dense(self, grads: Mapping[str, F32]) -> dict[int, dict[str, F32]]:
        """Return the dense gradients of each shard that gets any. A sliced variable gives each a view of its slice."""
        if self._sliced is None and any(
            is_large_enough_to_slice(grad.size) for grad in grads.values()
        ):
            self.pull_dense()  # the response shows which variables are sliced

        split = defaultdict[int, dict[str, "F32"]](dict)
        for name, grad in grads.items():
            if self._sliced and name in self._sliced:
                flat = grad.reshape(-1)
                for number in range(len(self.shards)):
                    piece = Slice(name, grad.shape, number, len(self.shards))
                    split[number][piece.key] = flat[piece.flat_range]
            elif name not in _STEP_SETTINGS:
                split[self._dense_owner_shard(name)][name] = grad

        settings = {name: grads[name] for name in _STEP_SETTINGS if name in grads}
        return {number: owned | settings for number, owned in split.items()}

    def _dense_owner_shard(self, name: str) -> int:
        # The suffix WITH_STATE marks an update that includes optimizer state. It goes to the variable's own shard.
        if name not in self._dense_owners:
            self._dense_owners[name] = dense_owner_shard(
                name.removesuffix(WITH_STATE), self._shard_map
            )
        return self._dense_owners[name]
