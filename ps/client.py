"""A client that routes pulls and pushes to several shards behind the interface of a single shard."""

from __future__ import annotations

from collections import defaultdict
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import PsError, ShapeError
from trilith.ps.dense.slices import Slice, is_large_enough_to_slice, join_weights, parse_slice_key
from trilith.ps.gradients import check_push
from trilith.ps.kernels.routing import group_by_shard
from trilith.ps.messages import (
    BATCH_SHARE,
    STEP_SCALES,
    WITH_STATE,
    Origin,
    PulledWeights,
    Push,
    PushReceipt,
    RowGradients,
    StateUpdate,
)
from trilith.ps.recycling import RecycledMemory
from trilith.ps.shard.buckets import dense_owner_shard, even_shard_map
from trilith.ps.shard.handle import BundlingShard, ShardHandle
from trilith.ps.stream import min_positions

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from trilith.base.arrays import F32, I64, U8, U16, U64
    from trilith.ps.messages import DensePull, ExamplePush
    from trilith.ps.shard.handle import PendingCall
    from trilith.ps.stream import Positions


@dataclass(frozen=True, slots=True)
class Route:
    """The feature IDs of a request, grouped by shard.

    order: The index in the original request of each ID in `fids`.
    starts: The bounds of the groups. Shard s owns fids[starts[s]:starts[s + 1]].
    """

    fids: U64
    order: I64
    starts: list[int]

    def shard_slice(self, shard: int) -> slice:
        return slice(self.starts[shard], self.starts[shard + 1])

    def has_shard(self, shard: int) -> bool:
        return self.starts[shard] < self.starts[shard + 1]


def route_fids(fids: U64, shard_map: U16, shards: int) -> Route:
    order = np.empty(len(fids), dtype=np.int64)
    grouped = np.empty(len(fids), dtype=np.uint64)
    # The kernel needs one spare entry after the shards + 1 bounds.
    starts = np.zeros(shards + 2, dtype=np.int64)
    group_by_shard(np.ascontiguousarray(fids), shard_map, order, grouped, starts)
    return Route(grouped, order, starts.tolist())


@dataclass(frozen=True, slots=True)
class _MultiShardPull:
    """An in-flight pull from several shards. result() restores the requested order of the rows.

    routes: By table. parts: The number and the pending call of each shard that was asked.
    """

    routes: Mapping[str, Route]
    parts: Sequence[tuple[int, PendingCall[PulledWeights]]]
    join_slices: Callable[[dict[str, F32]], dict[str, F32]]

    def result(self) -> PulledWeights:
        rows: dict[str, F32] = {}
        row_kinds: dict[str, U8] = {}
        dense: dict[str, F32] = {}
        collected = collect_results([part for _, part in self.parts])
        for (number, _), pulled in zip(self.parts, collected, strict=True):
            for table, shard_rows in pulled.rows.items():
                route = self.routes[table]
                if table not in rows:
                    rows[table] = np.empty((len(route.fids), shard_rows.shape[1]), dtype=np.float32)
                # This is rows[table][positions] = shard_rows, but a row copies faster as one opaque element.
                row_dtype = f"V{shard_rows.itemsize * shard_rows.shape[1]}"
                positions = route.order[route.shard_slice(number)]
                rows[table].view(row_dtype).put(positions, shard_rows.view(row_dtype))
            for table, shard_kinds in pulled.row_kinds.items():
                route = self.routes[table]
                if table not in row_kinds:
                    row_kinds[table] = np.zeros(len(route.fids), np.uint8)
                row_kinds[table][route.order[route.shard_slice(number)]] = shard_kinds
            dense |= pulled.dense

        versions = tuple(version for pulled in collected for version in pulled.versions)
        ordered = {table: rows[table] for table in self.routes}
        return PulledWeights(ordered, self.join_slices(dense), versions, row_kinds=row_kinds)


@dataclass(frozen=True, slots=True)
class _MultiShardPush:
    parts: Sequence[PendingCall[PushReceipt]]

    def result(self) -> PushReceipt:
        return merge_receipts(collect_results(self.parts))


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
        self._bundling_shards = [shard for shard in shards if isinstance(shard, BundlingShard)]
        # Whether the shards are in other processes, so that each round trip has a cost of its own.
        self.is_remote = bool(self._bundling_shards)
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
        """Start a pull, with at most one request per shard.

        If dense variables are requested, every shard is asked for every table. Otherwise a shard is asked only for the
        tables of which it owns a requested ID.
        """
        if len(self.shards) == 1:
            return self.shards[0].begin_pull(fids, dense=dense)

        routes = {table: self._route_fids(wanted) for table, wanted in fids.items()}
        parts = []
        for number, shard in enumerate(self.shards):
            part = {
                table: route.fids[route.shard_slice(number)]
                for table, route in routes.items()
                # If no IDs of a table are requested, still query shard 0, because the empty result needs the row width.
                if dense or route.has_shard(number) or (number == 0 and len(route.fids) == 0)
            }
            if part or dense:
                parts.append((number, shard.begin_pull(part, dense=dense)))

        # A pull that omits layers cannot show which variables are sliced.
        join = join_weights if dense in ("small", "no_layers") else self._join_dense_slices
        return _MultiShardPull(routes, parts, join)

    def begin_push(self, push: Push) -> PendingCall[PushReceipt]:
        """Start a push. If it is rejected, the caller must also discard any pushes that it sent later."""
        if len(self.shards) == 1:
            return self.shards[0].begin_push(push)
        return _MultiShardPush(
            [shard.begin_push(part) for shard, part in self._checked_parts(push)]
        )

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

    def _checked_parts(self, push: Push) -> Iterable[tuple[ShardHandle, Push]]:
        """Return each shard with its part of a push. Check the whole push first, or only some shards might reject it."""
        if len(self.shards) == 1:
            return [(self.shards[0], push)]
        for table, gradients in push.rows.items():
            _check_rows(table, gradients)
        check_push(push.rows, push.dense)
        return zip(self.shards, self._split_push(push), strict=True)

    def _split_push(self, push: Push) -> list[Push]:
        """Return each shard's part of a push."""
        rows = self._split_rows(push.rows)
        dense = self._split_dense(push.dense)
        state = self._split_state(push.state)

        # dataclasses.replace() is several times slower, and this runs thousands of times per second.
        return [
            Push(
                push.spans,
                push.event_ts_us,
                push.ingest_us,
                push.generation,
                rows[shard],
                dense[shard],
                _origin_for_shard(push.origin, shard),
                state[shard],
                push.examples,
                covered_us=push.covered_us,
                layers=push.layers,
            )
            for shard in range(len(self.shards))
        ]

    @contextmanager
    def coalesce_requests(self) -> Iterator[None]:
        """Buffer requests, so that a push and the next pull reach each shard in one round trip.

        Wait for the push's result only after leaving this context, because the push may not be sent until then.
        """
        for shard in self._bundling_shards:
            shard.start_buffering()
        try:
            yield
        finally:
            for shard in self._bundling_shards:
                shard.flush()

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

    def _join_dense_slices(self, pulled: dict[str, F32]) -> dict[str, F32]:
        """Reassemble the sliced variables of a pull. The first pull that has dense variables also sets `_sliced`."""
        if self._sliced is None and pulled:
            self._sliced = frozenset(
                piece.name for piece in map(parse_slice_key, pulled) if piece is not None
            )
        return join_weights(pulled, self._joined_memory) if self._sliced else pulled

    def _split_dense(self, grads: Mapping[str, F32]) -> list[dict[str, F32]]:
        """Return each shard's dense gradients. If a variable is split across shards, each gets a view of its slice."""
        if self._sliced is None and any(
            is_large_enough_to_slice(grad.size) for grad in grads.values()
        ):
            self.pull_dense()  # the response shows which variables are sliced

        split: list[dict[str, F32]] = [{} for _ in self.shards]
        for name, grad in grads.items():
            # These two keys are not variables. They hold settings of the optimizer step, which every shard needs.
            if name in (BATCH_SHARE, STEP_SCALES):
                for shard_grads in split:
                    shard_grads[name] = grad
            elif self._sliced and name in self._sliced:
                flat = grad.reshape(-1)
                for number, shard_grads in enumerate(split):
                    piece = Slice(name, grad.shape, number, len(split))
                    shard_grads[piece.key] = flat[piece.flat_range]
            else:
                split[self._dense_owner_shard(name)][name] = grad
        return split

    def _dense_owner_shard(self, name: str) -> int:
        # The suffix WITH_STATE marks an update that includes optimizer state. It goes to the variable's own shard.
        if name not in self._dense_owners:
            self._dense_owners[name] = dense_owner_shard(
                name.removesuffix(WITH_STATE), self._shard_map
            )
        return self._dense_owners[name]

    def _route_fids(self, fids: U64) -> Route:
        if fids.dtype != np.uint64 or fids.ndim != 1:
            raise ShapeError(f"feature IDs must be uint64[n], not {fids.dtype}{list(fids.shape)}")
        return route_fids(fids, self._shard_map, len(self.shards))

    def _split_rows(self, rows: Mapping[str, RowGradients]) -> list[dict[str, RowGradients]]:
        split: list[dict[str, RowGradients]] = [{} for _ in self.shards]
        for table, gradients in rows.items():
            route = self._route_fids(gradients.fids)
            grads = gradients.grads.take(route.order, axis=0)
            counts = gradients.counts[route.order]
            projections = gradients.projections
            projections = None if projections is None else projections[route.order]
            occurrences = gradients.occurrences
            occurrences = None if occurrences is None else occurrences[route.order]
            row_kinds = gradients.row_kinds
            row_kinds = None if row_kinds is None else row_kinds[route.order]

            for number, part in enumerate(split):
                if route.has_shard(number):
                    owned = route.shard_slice(number)
                    part[table] = RowGradients(
                        route.fids[owned],
                        grads[owned],
                        counts[owned],
                        None if projections is None else projections[owned],
                        None if occurrences is None else occurrences[owned],
                        None if row_kinds is None else row_kinds[owned],
                    )
        return split

    def _split_state(self, state: Mapping[str, StateUpdate]) -> list[dict[str, StateUpdate]]:
        split: list[dict[str, StateUpdate]] = [{} for _ in self.shards]
        for table, update in state.items():
            update.check(table)
            route = self._route_fids(update.fids)
            rows = update.rows.take(route.order, axis=0)
            for number, part in enumerate(split):
                if route.has_shard(number):
                    part[table] = StateUpdate(
                        route.fids[route.shard_slice(number)], rows[route.shard_slice(number)]
                    )
        return split


def _origin_for_shard(origin: Origin | None, shard: int) -> Origin | None:
    """Narrow `origin`, the weight versions that gradients were computed from, to a single shard."""
    if origin is None:
        return None
    return Origin(origin.versions[shard : shard + 1], origin.weight, origin.fields)


def collect_results[T](parts: Sequence[PendingCall[T]]) -> list[T]:
    """Wait for all shard requests, then return their results in order or raise the first error."""
    results = []
    first_error: PsError | None = None
    for part in parts:
        try:
            results.append(part.result())
        except PsError as error:
            first_error = first_error or error
    if first_error is not None:
        raise first_error
    return results


def _check_rows(table: str, gradients: RowGradients) -> None:
    """Check the shapes that routing needs. The shards check the rest."""
    n = gradients.fids.shape[0]
    if gradients.grads.shape[:1] != (n,) or gradients.counts.shape != (n,):
        raise ShapeError(
            f"table {table!r}: the shapes of fids {list(gradients.fids.shape)}, grads "
            f"{list(gradients.grads.shape)} and counts {list(gradients.counts.shape)} do not match; "
            "pass uint64[n], float32[n, width] and uint32[n]"
        )
