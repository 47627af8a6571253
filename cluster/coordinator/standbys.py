"""Tell each standby which leader to follow."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.cluster.coordinator.job import without_worker_state

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.cluster.coordinator.fleet import ShardSeat
    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.leaders import ShardLeader
    from trilith.ps.server.port import ShardServerStatus

# The standby's process ID, and the leader's address and generation.
_Told = tuple[str, str, int]


class Standbys:
    """A record of the leader that each standby was told to follow."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._changing = threading.Lock()
        self._told: dict[str, _Told] = {}
        self._under_way: set[str] = set()

    def review(self, seen: Mapping[str, ShardServerStatus]) -> None:
        """Redirect outdated standbys in the background. `seen` has the latest status of each instance."""
        job = self._job
        for shard, led in job.leaders.all().items():
            for seat in job.fleet.seats(shard):
                status = seen.get(seat.name)
                if status is None or seat.name == led.seat.name or seat.process != status.process:
                    continue
                told = (status.process, led.leader.address, led.leader.generation)
                with self._changing:
                    is_known = self._told.get(seat.name) == told and status.role == "following"
                    if is_known or seat.name in self._under_way:
                        continue
                    self._under_way.add(seat.name)
                job.fanout.submit(
                    lambda shard=shard, seat=seat, led=led, told=told: self._tell(  # type: ignore[misc]
                        shard, seat, led, told
                    )
                )

    def _tell(self, shard: int, seat: ShardSeat, led: ShardLeader, told: _Told) -> None:
        job = self._job
        try:
            # This instance may have become the leader in the meantime.
            if shard < job.shards and job.leaders.of(shard) is led:
                way = job.store.latest()
                manifest = None if way is None else without_worker_state(way)
                spec, address = job.layout.specs[shard], led.leader.address
                seat.port.follow(job.term, spec, job.shards, manifest, address)
                with self._changing:
                    self._told[seat.name] = told
        except PsError as error:
            # The next review retries.
            job.lifecycle.stop_if_replaced(error)
        finally:
            with self._changing:
                self._under_way.discard(seat.name)
