"""Which versions of a model's parts may answer a request together."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.clock import Clock
    from trilith.serving.replica.freshness import ModelVersion, ShardVersion

# A new generation of a shard reaches all replicas that run within a second or two.
SPREADING_S = 5.0


class VersionRule(Protocol):
    """For any thread."""

    def refusal(self, version: ModelVersion) -> str | None:
        """Why rows of this version may not be used; None: they may."""
        ...


class OneVersion:
    """All parts are of the same checkpoint."""

    def __init__(self, version: ModelVersion) -> None:
        self._wanted = version
        self._marks = _marks(version)

    def refusal(self, version: ModelVersion) -> str | None:
        if version.model != self._wanted.model:
            return _another_model(version, self._wanted.model)
        if _marks(version) == self._marks:
            return None
        return (
            f"it serves epoch {_epochs(version)}, and this server {_epochs(self._wanted)}; start all of them with the "
            "same --epoch or --snapshot"
        )


class SpreadingVersions:
    """Parts that learn on: epochs differ by what is on its way, generations only while a change spreads.

    A part that stays at an older generation of a shard may have what a rollback took back. Another number of shards is no
    other history: while replicas change over, both answer.
    """

    def __init__(self, model: str, clock: Clock, spreading_s: float = SPREADING_S) -> None:
        self._model = model
        self._clock = clock
        self._spreading_s = spreading_s
        self._lock = threading.Lock()
        # By number of shards, and shard: the newest generation, and when it was seen first.
        self._newest: dict[tuple[int, int], tuple[int, float]] = {}
        self._is_paused = False

    def pause(self, *, paused: bool) -> None:
        """While publishing is paused, nothing spreads: a server that starts then may be ahead of the others."""
        if self._is_paused and not paused:
            with self._lock:
                self._newest = {}
        self._is_paused = paused

    def refusal(self, version: ModelVersion) -> str | None:
        if version.model != self._model:
            return _another_model(version, self._model)
        if self._is_paused:
            return None
        for shard in version.shards:
            place = len(version.shards), shard.shard
            known = self._newest.get(place)
            if known is None or shard.generation > known[0]:
                self._note(place, shard.generation)
            elif shard.generation < known[0]:
                left_behind_s = self._clock.monotonic_s() - known[1]
                if left_behind_s > self._spreading_s:
                    return (
                        f"it is still at generation {shard.generation} of shard {shard.shard}, and others have been at "
                        f"{known[0]} for {left_behind_s:.0f} s; see why it does not follow"
                    )
        return None

    def _note(self, place: tuple[int, int], generation: int) -> None:
        with self._lock:
            known = self._newest.get(place)
            if known is None or generation > known[0]:
                self._newest[place] = generation, self._clock.monotonic_s()


def oldest(versions: Sequence[ModelVersion]) -> ModelVersion:
    """What rows of several versions are at least: the oldest of each shard.

    Of versions with different numbers of shards, the one that is furthest behind.
    """
    first = versions[0]
    if len({len(version.shards) for version in versions}) > 1:
        return min(versions, key=lambda one: min((s.sealed_us for s in one.shards), default=0))
    shards = tuple(
        min(same, key=_age) for same in zip(*(one.shards for one in versions), strict=True)
    )
    return first if shards == first.shards else type(first)(first.model, shards)


def _age(shard: ShardVersion) -> tuple[int, int]:
    return shard.generation, shard.epoch


def _marks(version: ModelVersion) -> list[tuple[int, int]]:
    return [_age(shard) for shard in version.shards]


def _epochs(version: ModelVersion) -> str:
    found = sorted({shard.epoch for shard in version.shards})
    return " to ".join(str(epoch) for epoch in (found[0], found[-1])[: len(found)] or ["0"])


def _another_model(version: ModelVersion, wanted: str) -> str:
    return f"it serves model {version.model}, and this server {wanted}: their job files differ in features or model"
