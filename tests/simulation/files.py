"""Input files that the seed deletes, restores and compacts while the job runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections import Counter

    from tests.simulation.cluster import Cluster
    from tests.simulation.invariants import Checker
    from tests.simulation.operations import Operator

FILES = [f"{name}.csv@{name * 12}" for name in "abcde"]
_PAUSE_S = 2.5


class Files:
    """Changes the files of a stream.

    counts: how many changes of each kind were made.
    """

    def __init__(
        self, cluster: Cluster, checker: Checker, operator: Operator, counts: Counter[str]
    ) -> None:
        self.counts = counts
        self.is_idle = True
        self._cluster = cluster
        self._checker = checker
        self._operator = operator
        self._stream = cluster.stream
        self._random = cluster.scheduler.random

    def schedule(self, changes: int) -> None:
        scheduler = self._cluster.scheduler

        def run() -> None:
            for _ in range(changes):
                scheduler.sleep(_PAUSE_S * self._random.random())
                change = self._random.choice([self._delete, self._restore, *[self._compact] * 2])
                if names := change():
                    kind = change.__name__.strip("_")
                    self.counts[f"{kind} files"] += 1
                    scheduler.log(f"{kind} files: {', '.join(names)}")
            self.is_idle = True

        self.is_idle = False
        scheduler.spawn("files", run)

    def _delete(self) -> list[str]:
        names = self._sample_names([name for name in FILES if name not in self._stream.unlisted])
        self._stream.unlist(names)
        return names

    def _restore(self) -> list[str]:
        stream = self._stream
        names = self._sample_names(sorted(stream.unlisted - stream.compacted))
        stream.unlisted -= set(names)
        return names

    def _compact(self) -> list[str]:
        """Replace trained files by one that has the same rows, unless a rollback may undo their training."""
        stream, newest = self._stream, self._checker.newest
        if newest is None or self._operator.is_rolling_back or self._cluster.setup.rolls_back:
            return self._delete()
        listed = [name for name in FILES if name not in stream.unlisted]
        names = self._sample_names(
            [name for name in listed if self._checker.has_trained(newest, name)]
        )
        if names:
            stream.compact(names)
        return names

    def _sample_names(self, names: list[str]) -> list[str]:
        return sorted(self._random.sample(names, min(len(names), self._random.choice([2, 3]))))
