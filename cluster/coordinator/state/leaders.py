"""The current leader of each shard, and the routing table that publishes them."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ps.net.routing_table import Leader, RoutingTable
from trilith.ps.server.port import Work, time_until_stall_s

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


def make_deadline_extender(work: Work) -> Callable[[ShardLeader | InstanceProcess, float], float]:
    """Return an `extend` callback for Fanout.call_all(), which keeps waiting while a server's `work` progresses."""
    return lambda target, deadline_s: time_until_stall_s(target.instance.port, work, deadline_s)


class LeaderRegistry:
    """The leader of each shard. Every change increments the routing version. Thread-safe."""

    def __init__(self, term: int, shards: int) -> None:
        self._changed = threading.Condition()
        # Every change replaces this tuple, so readers need no lock.
        self._leaders: tuple[ShardLeader | None, ...] = (None,) * shards
        # Versions are ordered by the coordinator's term, and then by its count of changes.
        self._version = (term, 1)

    @property
    def routing_table(self) -> RoutingTable:
        with self._changed:
            leaders = tuple(None if led is None else led.leader for led in self._leaders)
            return RoutingTable(self._version, leaders)

    @property
    def has_all_leaders(self) -> bool:
        return all(led is not None for led in self._leaders)

    def leader_of(self, shard: int) -> ShardLeader | None:
        """Return a shard's leader, or None if the shard has no leader or was removed by resharding."""
        led = self._leaders
        return led[shard] if shard < len(led) else None

    def by_shard(self) -> dict[int, ShardLeader]:
        return {shard: led for shard, led in enumerate(self._leaders) if led is not None}

    def put(self, shard: int, led: ShardLeader) -> None:
        with self._changed:
            self._set_leaders((*self._leaders[:shard], led, *self._leaders[shard + 1 :]))

    def remove_leader(self, shard: int) -> None:
        with self._changed:
            if self.leader_of(shard) is not None:
                self._set_leaders((*self._leaders[:shard], None, *self._leaders[shard + 1 :]))

    def replace(self, led: Sequence[ShardLeader | None]) -> None:
        """Replace all leaders atomically. The number of shards may change."""
        with self._changed:
            self._set_leaders(tuple(led))

    def wait_for_leaders(self, timeout_s: float, unless: Callable[[], bool] | None = None) -> bool:
        """Wait until every shard has a leader, or until `unless()` is true. Return whether all have a leader."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.has_all_leaders or (unless is not None and unless()), timeout_s
            )
            return self.has_all_leaders

    def notify(self) -> None:
        """Wake the callers of wait_for_leaders() so that they check their condition again."""
        with self._changed:
            self._changed.notify_all()

    def _set_leaders(self, led: tuple[ShardLeader | None, ...]) -> None:
        self._leaders = led
        term, count = self._version
        self._version = (term, count + 1)
        self._changed.notify_all()
