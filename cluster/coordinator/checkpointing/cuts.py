"""Pause the workers between two batches, so that all shards end a model version at the same offsets.

This is called a *cut*. Unlike a barrier, it keeps the workers' streams open, and so takes only a moment.
"""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.shard.layer_sync import Layers
    from trilith.worker.accounting.state import WorkerState

_CALL_S = 10.0
# The numbers and the length of the waits for a pause. A batch may be large. A worker that keeps the layers gets more
# time, because it also publishes them, and no checkpoint is possible without that.
_PAUSE_POLLS = 200
_KEEPER_POLLS = 1_200
_POLL_S = 0.05


class Cut(NamedTuple):
    """The outcome of an attempt to cut a model version.

    is_exact: Whether all workers were paused with no push in flight. If so, `worker_state` matches the version.
    lacks_layers: Whether some shard's layers lag, so that the version omits them.
    """

    is_exact: bool = False
    worker_state: WorkerState | None = None
    lacks_layers: bool = False


class Cutter:
    """Requests the workers' state, and cuts model versions. Only one cut may run at a time.

    state_request: A counter that is incremented to ask the workers to report their state. Each worker echoes it as
        `responded` in a heartbeat.
    is_cutting: Whether the workers must publish their layers, and pause after that report.
    """

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self.state_request = 0
        self.is_cutting = False

    def cut(self, epoch: int, layers: Layers | None, keeper: int | None) -> Cut:
        """End the model version `epoch` on all shards. Errors of the shards are ignored, because a seal repeats them.

        keeper: The worker that may keep the layers, if any. Without one, nothing is cut unless all workers pause.
        """
        job = self._job
        job.fanout.call_all(
            "allocate memory for a checkpoint",
            job.leaders.by_shard(),
            lambda _, leader: leader.instance.port.prepare_seal(job.term),
            _CALL_S,
        )

        sealed_us = job.next_version_time_us()
        with self._request_pause():
            if keeper is not None:
                self._wait_until(partial(self._is_paused_or_gone, keeper), _KEEPER_POLLS)
            elif not self._wait_until(self._are_all_paused, _PAUSE_POLLS):
                return Cut()

            # The learners of other fleets may still have pushes in flight.
            is_exact = job.fleet.stops_at_checkpoints and self._are_all_paused()
            responses = job.fanout.call_all(
                "cut",
                job.leaders.by_shard(),
                lambda _, leader: leader.instance.port.cut(job.term, epoch, sealed_us, layers),
                _CALL_S,
            )
            worker_state = job.members.merged_state() if is_exact else None
        return Cut(is_exact, worker_state, lacks_layers=any(responses.results.values()))

    @contextmanager
    def _request_pause(self) -> Iterator[None]:
        # The flag comes first, so that no worker gets the request without it.
        self.is_cutting = True
        self.state_request += 1
        self._job.fleet.request_heartbeat()
        try:
            yield
        finally:
            self.is_cutting = False
            self._job.fleet.request_heartbeat()

    def _wait_until(self, is_paused: Callable[[], bool], polls: int) -> bool:
        """Wait for the workers in short polls, so that a pause of this process uses up only one."""
        return any(self._job.members.wait_for(is_paused, _POLL_S) for _ in range(polls))

    def _is_paused_or_gone(self, worker: int) -> bool:
        job = self._job
        is_gone = worker not in job.ownership.live_workers() or job.lifecycle.stopped.is_set()
        return is_gone or self._is_paused(worker)

    def _are_all_paused(self) -> bool:
        return all(map(self._is_paused, range(self._job.fleet.workers)))

    def _is_paused(self, worker: int) -> bool:
        """Return whether a worker is down, or has answered the latest request."""
        process = self._job.fleet.worker_process(worker)
        if process is None:
            return True
        heartbeat = self._job.members.last_heartbeat(worker)
        if heartbeat is None or heartbeat.process != process:
            return False
        return heartbeat.responded == self.state_request
