"""The demo's running job, whose shard can be killed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.api.loop import Loop
from trilith.base.errors import PsError
from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.serving.replica.replica import SyncTotals

_POLL_S = 0.01
# A restore takes milliseconds, so only a failed recovery reaches this limit.
_RECOVERY_S = 60.0


@dataclass(frozen=True, slots=True)
class Outage:
    """The outage of a killed shard. Times are seconds since the start of the run.

    recovered_s: When the new shard server had caught up with the killed one.
    lost_records: Stream records that the killed server had applied since its last checkpoint.
    """

    killed_s: float
    recovered_s: float
    lost_records: int


class DemoLoop(Loop):
    """A Loop that also exposes its sync traffic and can kill its first shard."""

    @property
    def sync_totals(self) -> SyncTotals:
        """The model updates that the first replica has applied."""
        return self._run.fleet.replica_processes[0].replica.synced

    def has_unsaved_examples(self) -> bool:
        """Return whether the shard has a checkpoint, and has trained on more records since."""
        return 0 < self._saved_record_count() < self._applied_record_count()

    def kill_shard(
        self,
        clock: Clock,
        stop: threading.Event,
        *,
        began_s: float,
        down_s: float,
        notify: Callable[[str], None],
    ) -> Outage | None:
        """Kill the shard's server, start an empty one after `down_s`, and wait until the job has recovered.

        The coordinator is not told: it detects the failure and restores the shard as it does on a cluster.
        Returns None if `stop` is set meanwhile. Raises RunError if the job does not recover.
        """
        [instance] = self._run.fleet.instances(0)
        notify("killing shard 0; the replicas keep serving")
        killed_s = clock.monotonic_s()
        had = sum(instance.kill().values())
        stop.wait(down_s)
        lost = (
            had - self._saved_record_count()
        )  # no checkpoint can be taken while the shard is down
        self._run.fleet.restart(instance)
        while self._applied_record_count() < had:
            self._raise_if_failed()
            if clock.monotonic_s() > killed_s + _RECOVERY_S:
                raise RunError(f"shard 0 did not recover within {_RECOVERY_S:g} s")
            if stop.wait(_POLL_S):
                return None
        notify(f"shard 0 has recovered, and replayed the {lost:,} records that it had lost")
        return Outage(killed_s - began_s, clock.monotonic_s() - began_s, lost)

    def _applied_record_count(self) -> int:
        """Return the number of records that the shard's leader has applied, or -1 if there is no leader."""
        led = self._run.coordinator.job.leaders.leader_of(0)
        try:
            return sum(led.instance.port.hello().positions.values()) if led and led.is_up else -1
        except PsError:
            return -1

    def _saved_record_count(self) -> int:
        newest = self._run.coordinator.job.store.newest
        return 0 if newest is None else sum(newest.positions.values())
