"""Divide pulls and pushes among several shards in this process, by the buckets of their feature IDs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.errors import ShapeError
from trilith.ps.kernels.routing import group_by_shard
from trilith.ps.messages import Origin, PulledWeights, Push, RowGradients, StateUpdate
from trilith.ps.shard.buckets import even_shard_map
from trilith.ps.shard.handle import collect_results

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U8, U16, U64
    from trilith.ps.messages import DensePull, PushReceipt
    from trilith.ps.shard.handle import PendingCall, ShardHandle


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

    routes: The route of each table's IDs.
    parts: The number and the pending call of each shard that got a request.
    """

    routes: Mapping[str, Route]
    parts: Sequence[tuple[int, PendingCall[PulledWeights]]]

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
        return PulledWeights(ordered, dense, versions, row_kinds=row_kinds)


@dataclass(frozen=True, slots=True)
class _MultiShardPush:
    parts: Sequence[PendingCall[PushReceipt]]

    def result(self) -> list[PushReceipt]:
        return collect_results(self.parts)


class DirectShards:
    """Sends a whole model's pulls and pushes to several shards by calling their handles. See ps.client.ShardGroup."""

    def __init__(self, shards: Sequence[ShardHandle]) -> None:
        self._shards = tuple(shards)
        self._shard_map = even_shard_map(len(self._shards))

    def begin_pull(
        self, fids: Mapping[str, U64], *, dense: DensePull
    ) -> PendingCall[PulledWeights]:
        routes = {table: self._route_fids(wanted) for table, wanted in fids.items()}
        parts = []
        for number, shard in enumerate(self._shards):
            part = {
                table: route.fids[route.shard_slice(number)]
                for table, route in routes.items()
                # If no IDs of a table are requested, still query shard 0, because the empty result needs the row width.
                if dense or route.has_shard(number) or (number == 0 and len(route.fids) == 0)
            }
            if part or dense:
                parts.append((number, shard.begin_pull(part, dense=dense)))
        return _MultiShardPull(routes, parts)

    def begin_push(
        self, push: Push, dense: Mapping[int, Mapping[str, F32]], only: Sequence[int] | None
    ) -> PendingCall[list[PushReceipt]]:
        rows = self._split_rows(push.rows)
        state = self._split_state(push.state)

        calls = []
        for number in only or range(len(self._shards)):
            # dataclasses.replace() is several times slower, and this runs thousands of times per second.
            part = Push(
                push.spans,
                push.event_ts_us,
                push.generation,
                rows[number],
                dense.get(number, {}),
                _origin_for_shard(push.origin, number),
                state[number],
                push.examples,
                push.turn,
                push.covered_us,
                push.layers,
            )
            calls.append(self._shards[number].begin_push(part))
        return _MultiShardPush(calls)

    def _route_fids(self, fids: U64) -> Route:
        if fids.dtype != np.uint64 or fids.ndim != 1:
            raise ShapeError(f"feature IDs must be uint64[n], not {fids.dtype}{list(fids.shape)}")
        return route_fids(fids, self._shard_map, len(self._shards))

    def _split_rows(self, rows: Mapping[str, RowGradients]) -> list[dict[str, RowGradients]]:
        split: list[dict[str, RowGradients]] = [{} for _ in self._shards]
        for table, gradients in rows.items():
            _check_rows(table, gradients)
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
        split: list[dict[str, StateUpdate]] = [{} for _ in self._shards]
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


def _check_rows(table: str, gradients: RowGradients) -> None:
    """Check the shapes that routing needs. The shards check the rest."""
    n = gradients.fids.shape[0]
    if gradients.grads.shape[:1] != (n,) or gradients.counts.shape != (n,):
        raise ShapeError(
            f"table {table!r}: the shapes of fids {list(gradients.fids.shape)}, grads "
            f"{list(gradients.grads.shape)} and counts {list(gradients.counts.shape)} do not match; "
            "pass uint64[n], float32[n, width] and uint32[n]"
        )
