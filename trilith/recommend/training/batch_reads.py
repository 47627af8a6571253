"""Read the state that one batch needs in few round trips (docs/design/parallel-training.md#recommenders)."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.ps.messages import DensePull, PulledWeights
    from trilith.ps.shard.handle import ShardHandle

    # A computation that yields the tables and keys that it is about to read, and finally returns its result.
    type Reading[T] = Generator[Iterable[tuple[str, U64]], None, T]


class BatchReads:
    """Pulls rows whose keys are known in advance together, and answers later pulls from them.

    It never sees a push, so each batch needs its own. Unless `is_remote`, nothing is prefetched, because a pull
    within the process is faster than a lookup here.
    """

    def __init__(self, client: ShardHandle, *, is_remote: bool) -> None:
        self._client = client
        self._is_remote = is_remote
        # For each table, the sorted keys and the rows of each prefetch, latest first.
        self._held: dict[str, list[tuple[U64, F32]]] = {}

    def prefetch(
        self, keys: Iterable[tuple[str, U64]], *, dense: DensePull = False
    ) -> PulledWeights:
        """Pull rows and the `dense` variables in one round trip, and keep the rows for pull().

        keys: Pairs of a table and some of its keys. A table may occur several times. Local shards ignore this argument.
        """
        if not self._is_remote:
            return self._client.begin_pull({}, dense=dense).result()

        parts: dict[str, list[U64]] = {}
        for table, fids in keys:
            parts.setdefault(table, []).append(fids)
        wanted = {table: _sorted_distinct(np.concatenate(fids)) for table, fids in parts.items()}

        pulled = self._client.begin_pull(wanted, dense=dense).result()
        for table, fids in wanted.items():
            self._held.setdefault(table, []).insert(0, (fids, pulled.rows[table]))
        return pulled

    def run[T](self, reading: Reading[T]) -> T:
        """Return the result of a computation, after prefetching each set of keys that it yields."""
        result: T = self._run_all([reading])[0]
        return result

    def run_together[A, B](self, first: Reading[A], second: Reading[B]) -> tuple[A, B]:
        """Return the results of two independent computations, whose reads share their round trips."""
        results = self._run_all([first, second])
        return results[0], results[1]

    def _run_all(self, readings: list[Reading[Any]]) -> dict[int, Any]:
        results: dict[int, Any] = {}
        while len(results) < len(readings):
            keys = []
            for number, reading in enumerate(readings):
                if number not in results:
                    try:
                        keys.append(next(reading))
                    except StopIteration as end:
                        results[number] = end.value
            if keys and self._is_remote:
                self.prefetch(chain(*keys))
        return results

    def pull(self, wanted: Mapping[str, U64]) -> dict[str, F32]:
        """Return copies of rows. The shards are called for each table whose keys no single prefetch covers."""
        if not self._held:
            return self._client.pull(wanted)

        cached = {}
        for table, fids in wanted.items():
            for keys, rows in self._held.get(table, ()):
                indexes = keys.searchsorted(fids)
                are_in_range = indexes.max(initial=-1) < len(keys)
                if are_in_range and (keys[indexes] == fids).all():
                    cached[table] = rows.take(indexes, axis=0)
                    break

        missing = {table: fids for table, fids in wanted.items() if table not in cached}
        if not missing:
            return cached
        return cached | self._client.pull(missing)


def _sorted_distinct(fids: U64) -> U64:
    """Return the same result as np.unique(fids), several times faster."""
    fids = np.sort(fids)
    return np.concatenate([fids[:1], fids[1:][fids[1:] != fids[:-1]]])
