"""The demo's running job on a private Ray cluster. It has the same interface as DemoLoop."""

from __future__ import annotations

import os
import signal
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.api.client import Client
from trilith.base.background import run_in_background
from trilith.base.errors import PsError
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray import internals
from trilith.cluster.fleet.ray.actors import find_actor
from trilith.cluster.fleet.ray.calls import call_actor
from trilith.cluster.fleet.ray.names import member_name
from trilith.demo.loop import stage_records
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

    from trilith.cluster.fleet.ray.cluster_run import ClusterRun
    from trilith.ps.stream import Stage
    from trilith.serving.replica.replica import SyncState
    from trilith.worker.metrics.progress import RunProgress

ADMIN_COMMANDS = ("status", "tables", "snapshot create first", "failover 1")
_SHARD = "shard-0.0"
_CALL_TIMEOUT_S = 30.0


class ClusterLoop(Client):
    """A client of the demo's job that exposes the progress of shard 0 and the replicas, and can kill that shard."""

    # The job's eight processes may have to share two cores with the site.
    poll_s = 0.1
    visits_per_s = 60.0

    def __init__(self, run: ClusterRun, on_progress: Callable[[RunProgress], None]) -> None:
        """Wait until the job has started, and then follow its progress in the background."""
        self._run = run
        self._on_progress = on_progress
        # monitor() polls the job until the event is set, so the first report of progress ends this call.
        started = threading.Event()
        poll = run.monitor(started, lambda _: started.set(), hold=True)
        if poll is None or poll.progress is None:
            raise RunError("the demo's job was stopped before it started")

        super().__init__(poll.serving, poll.events, timeout_s=10.0)
        self.progress = poll.progress
        self._admin_address = poll.admin
        self._checkpoints = CheckpointCatalog(open_location(run.job.config().store_url or ""))
        self._stop = threading.Event()
        self._monitor = run_in_background(lambda: run.monitor(self._stop, self._record), "monitor")

    def close(self) -> None:
        try:
            super().close()
        finally:
            self._stop.set()
            self._monitor.result()
        self._record(self._run.finish().progress)

    def instructions(self) -> list[str]:
        program = Path(sys.executable).with_name("ps-admin")
        return [
            "try these in another terminal; --seconds 600 gives you more time:",
            *(
                f"  {program if program.exists() else program.name} {command} -t {self._admin_address}"
                for command in ADMIN_COMMANDS
            ),
        ]

    def raise_if_failed(self) -> None:
        if self._monitor.done():
            poll = self._monitor.result()
            if poll is not None and poll.failure is not None:
                raise poll.failure
            raise RunError("the demo's job has stopped")

    def sync_state(self, replica: int) -> SyncState:
        state: SyncState = self._call(f"replica-{replica}", "sync_state")
        return state

    def applied_records(self, stage: Stage) -> int:
        try:
            return stage_records(self._call(_SHARD, "hello").positions, stage)
        except PsError:
            return 0

    def saved_records(self, stage: Stage) -> int:
        newest = self._checkpoints.newest_intact()
        return 0 if newest is None else stage_records(newest.positions, stage)

    def kill_shard(self) -> int:
        applied = self.applied_records("live")
        process = internals.actor_process(self._actor(_SHARD))
        if process is None:
            raise RunError("the demo cannot kill shard 0, because its process is not running")
        os.kill(process.pid, signal.SIGKILL)
        return applied

    def restart_shard(self) -> None:
        """Do nothing, because Ray restarts the actor."""

    def _actor(self, member: str) -> Any:
        return find_actor(member_name(self._run.job.name, member))

    def _call(self, member: str, method: str) -> Any:
        return call_actor(member, self._actor(member), method, _CALL_TIMEOUT_S)

    def _record(self, progress: RunProgress) -> None:
        self.progress = progress
        self._on_progress(progress)
