"""Rules for which model versions one response may combine when a model is split across servers."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.clock import Clock
    from trilith.serving.replica.freshness import ModelVersion, ShardVersion
    from trilith.serving.replica.replica import Replica

# A new generation of a shard reaches all replicas that run within a second or two.
SPREADING_S = 5.0


class VersionRule(Protocol):
    """A thread-safe rule that decides whether a model partition's version may be used in a response."""

    def rejection_reason(self, version: ModelVersion) -> str | None:
        """Return why rows of this version must not be used, or None if they may be."""
        ...


class OneVersion:
    """A rule that requires all partitions of a model to serve the same checkpoint."""

    def __init__(self, version: ModelVersion) -> None:
        self._required_version = version
        self._marks = _version_keys(version)

    def rejection_reason(self, version: ModelVersion) -> str | None:
        if version.model != self._required_version.model:
            return _wrong_model_message(version, self._required_version.model)
        if _version_keys(version) == self._marks:
            # A store that is trained again repeats the version numbers, but not their times.
            if _seal_times_us(version) == _seal_times_us(self._required_version):
                return None
            return "the part serves the model of another store, or of this one before or after it was replaced"
        return (
            f"the part serves epoch {_format_epoch_range(version)}, but this server serves {_format_epoch_range(self._required_version)}; "
            "start all parts with the same --epoch or --snapshot"
        )


class _NewestGeneration(NamedTuple):
    generation: int
    first_seen_s: float


class SpreadingVersions:
    """A rule that lets the parts of a split model serve different versions, unless one missed a rollback.

    A rollback or failover raises a shard's generation. A part that stays at an older generation for
    `spreading_s` is rejected. Versions with different shard counts are not compared.
    """

    def __init__(self, model: str, clock: Clock, spreading_s: float = SPREADING_S) -> None:
        self._model = model
        self._clock = clock
        self._spreading_s = spreading_s
        self._lock = threading.Lock()
        # The key is (shard count, shard). Writers hold the lock, so that a generation never falls. Readers do not.
        self._newest: dict[tuple[int, int], _NewestGeneration] = {}
        self._is_paused = False

    def pause(self, *, paused: bool) -> None:
        """Turn the version check off or on. While updates are paused, servers' versions may differ."""
        if self._is_paused and not paused:
            with self._lock:
                self._newest = {}
        self._is_paused = paused

    def rejection_reason(self, version: ModelVersion) -> str | None:
        if version.model != self._model:
            return _wrong_model_message(version, self._model)
        if self._is_paused:
            return None

        for shard in version.shards:
            key = len(version.shards), shard.shard
            newest = self._newest.get(key)
            if newest is None or shard.generation > newest.generation:
                self._record_generation(key, shard.generation)
            elif shard.generation < newest.generation:
                left_behind_s = self._clock.monotonic_s() - newest.first_seen_s
                if left_behind_s > self._spreading_s:
                    return (
                        f"the part is still at generation {shard.generation} of shard {shard.shard}, "
                        f"but others have been at {newest.generation} for {left_behind_s:.0f} s; check why it "
                        "gets no updates"
                    )
        return None

    def _record_generation(self, key: tuple[int, int], generation: int) -> None:
        with self._lock:
            newest = self._newest.get(key)
            if newest is None or generation > newest.generation:
                self._newest[key] = _NewestGeneration(generation, self._clock.monotonic_s())


class FollowedVersions(SpreadingVersions):
    """The same rule for another job's model. Both jobs can pause its updates, so the rule pauses with its replica."""

    def __init__(self, replica: Replica, clock: Clock) -> None:
        super().__init__(replica.model, clock)
        self._replica = replica

    def rejection_reason(self, version: ModelVersion) -> str | None:
        self.pause(paused=self._replica.is_held)
        return super().rejection_reason(version)


def oldest_version(versions: Sequence[ModelVersion]) -> ModelVersion:
    """Return a lower bound of several versions, with the oldest version of each shard.

    If the shard counts differ, return the version that is furthest behind.
    """
    first = versions[0]
    if len({len(version.shards) for version in versions}) > 1:
        return min(
            versions, key=lambda version: min((s.sealed_us for s in version.shards), default=0)
        )
    shards = tuple(
        min(same, key=_version_key)
        for same in zip(*(version.shards for version in versions), strict=True)
    )
    return first if shards == first.shards else type(first)(first.model, shards)


def _version_key(shard: ShardVersion) -> tuple[int, int]:
    return shard.generation, shard.epoch


def _version_keys(version: ModelVersion) -> list[tuple[int, int]]:
    return [_version_key(shard) for shard in version.shards]


def _seal_times_us(version: ModelVersion) -> list[int]:
    return [shard.sealed_us for shard in version.shards]


def _format_epoch_range(version: ModelVersion) -> str:
    epochs = sorted({shard.epoch for shard in version.shards})
    return f"{epochs[0]} to {epochs[-1]}" if len(epochs) > 1 else str(epochs[0])


def _wrong_model_message(version: ModelVersion, wanted: str) -> str:
    return f"the part serves model {version.model}, not {wanted}; the job files differ in features or model"
