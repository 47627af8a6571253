"""The current leader of each shard, and the routing table that publishes them."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.ps.server.port import Work, time_left_s

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from trilith.cluster.coordinator.fleet import ShardInstance


@dataclass(frozen=True, slots=True)
class InstanceProcess:
    """A shard instance and the ID of the process that was running in it when this object was created."""

    instance: ShardInstance
    process: str | None

    @property
    def is_up(self) -> bool:
        """Whether this shard server process is still running and has not been restarted."""
        return self.instance.process == self.process


def live_processes(instances: Iterable[ShardInstance]) -> dict[str, InstanceProcess]:
    """Return the instances that have a live process, by name."""
    found = (InstanceProcess(instance, instance.process) for instance in instances)
    return {process.instance.name: process for process in found if process.process is not None}


@dataclass(frozen=True, slots=True)
class ShardLeader:
    """A shard's leader: its routing entry, its instance, and the process that was told to lead."""

    leader: Leader
    instance: ShardInstance
    process: str

    @property
    def is_up(self) -> bool:
        """Whether the process that was made shard leader is still running and has not been restarted."""
        return self.instance.process == self.process


def while_progressing(work: Work) -> Callable[[ShardLeader | InstanceProcess, float], float]:
    """Return an `extend` for Fanout.each(), with which the deadline counts only time without progress."""
    return lambda target, deadline_s: time_left_s(target.instance.port, work, deadline_s)


class Leaders:
    """The leader of each shard. Every change increments the routing version. Thread-safe."""

    def __init__(self, term: int, shards: int) -> None:
        self._changed = threading.Condition()
        self._led: tuple[ShardLeader | None, ...] = (None,) * shards
        self._version = (term, 1)

    @property
    def routing_table(self) -> RoutingTable:
        with self._changed:
            leaders = tuple(None if led is None else led.leader for led in self._led)
            return RoutingTable(self._version, leaders)

    @property
    def shards(self) -> int:
        return len(self._led)

    @property
    def is_whole(self) -> bool:
        return all(led is not None for led in self._led)

    def of(self, shard: int) -> ShardLeader | None:
        """Return a shard's leader, or None if it has none or no longer exists."""
        led = self._led
        return led[shard] if shard < len(led) else None

    def all(self) -> dict[int, ShardLeader]:
        return {shard: led for shard, led in enumerate(self._led) if led is not None}

    def put(self, shard: int, led: ShardLeader) -> None:
        with self._changed:
            self._replace_all((*self._led[:shard], led, *self._led[shard + 1 :]))

    def vacate(self, shard: int) -> None:
        with self._changed:
            if self.of(shard) is not None:
                self._replace_all((*self._led[:shard], None, *self._led[shard + 1 :]))

    def replace(self, led: Sequence[ShardLeader | None]) -> None:
        """Replace all leaders atomically. The number of shards may change."""
        with self._changed:
            self._replace_all(tuple(led))

    def wait_whole(self, timeout_s: float, unless: Callable[[], bool] | None = None) -> bool:
        """Wait until every shard has a leader or `unless` is true. Return whether every shard has one."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.is_whole or (unless is not None and unless()), timeout_s
            )
            return self.is_whole

    def notify(self) -> None:
        """Wake the callers of wait_whole() so that they check their condition again."""
        with self._changed:
            self._changed.notify_all()

    def _replace_all(self, led: tuple[ShardLeader | None, ...]) -> None:
        self._led = led
        term, count = self._version
        self._version = (term, count + 1)
        self._changed.notify_all()
