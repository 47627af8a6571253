"""Run compaction and resharding as parallel Ray tasks near their shards, with retries (docs/design/checkpoints.md#tasks).

Each Ray task is a generator, which yields a heartbeat every second, and its result with the last heartbeat.
"""

from __future__ import annotations

import logging
import socket
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

import ray
from ray.exceptions import RayError, RayTaskError
from ray.util.placement_group import get_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from trilith.base.allocator import trim_heap
from trilith.base.errors import CodeMismatchError, StoreUnavailableError
from trilith.base.fingerprint import code_fingerprint
from trilith.base.priority import deprioritize_below_training
from trilith.base.stopwatch import Stopwatch
from trilith.cluster.fleet.ray.calls import ray_error_reason, unwrap_task_error
from trilith.cluster.fleet.ray.names import instance_name
from trilith.cluster.fleet.ray.probe import STORE_ADVICE
from trilith.cluster.fleet.ray.reservations import current_reservations
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.identity import marker_fault, remove_marker, write_marker

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.base.clock import Clock
    from trilith.ps.store.location import Location
    from trilith.ps.store.merging.tasks import OnWritten, StoreTask

logger = logging.getLogger(__name__)

_HEARTBEAT_S = 1.0
# A task without a heartbeat for this long is lost. The time includes the start of its process on a busy machine.
_TIMEOUT_S = 60.0
_ATTEMPTS = 3
_POLL_S = 0.5


@dataclass(frozen=True, slots=True)
class _Expected:
    """The store and the code version that a task checks before it runs. The URL may contain credentials.

    marker: The name of a file that the caller has written to the store, and that the task must find there.
    """

    url: str = field(repr=False)
    marker: str
    fingerprint: str


class _Heartbeat(NamedTuple):
    """The progress of a task. The last heartbeat has its result."""

    written_bytes: int
    is_last: bool = False
    result: Any = None


@dataclass(slots=True)
class _Attempt[R]:
    """One attempt at a task.

    number: 1 for the first attempt. heartbeats: Ray's generator of the heartbeats. last: The latest heartbeat.
    heard_s: When that heartbeat arrived or the attempt started, on the stopwatch of RayTasks.__call__().
    """

    task: StoreTask[R]
    number: int
    heartbeats: Any
    heard_s: float
    last: _Heartbeat = field(default_factory=lambda: _Heartbeat(written_bytes=0))


class _LostError(Exception):
    """An attempt failed, but a retry on another machine may succeed."""


class RayTasks:
    """Runs checkpoint store tasks, such as compaction, on a Ray cluster. Thread-safe.

    `url` is the store's URL, with credentials. Tasks are canceled when `is_closed` returns True.
    """

    def __init__(
        self,
        job: str,
        url: str,
        clock: Clock,
        is_closed: Callable[[], bool],
        *,
        timeout_s: float = _TIMEOUT_S,
    ) -> None:
        self._job = job
        self._url = url
        self._clock = clock
        self._is_closed = is_closed
        self._timeout_s = timeout_s

    def __call__[R](
        self,
        location: Location,
        tasks: Sequence[StoreTask[R]],
        on_written: OnWritten | None = None,
    ) -> list[R]:
        """Run the tasks in parallel. Raises StoreUnavailableError if every attempt at a task fails."""
        expected = _Expected(self._url, write_marker(location), code_fingerprint())
        stopwatch = Stopwatch(self._clock)
        attempts: list[_Attempt[R]] = []
        try:
            reservations = current_reservations(self._job)
            for task in tasks:
                shard = reservations.get(instance_name(task.shard, 0))
                group = shard.group if shard is not None and shard.node else None
                first_attempt = self._start(task, 1, expected, now_s=0.0, group=group)
                attempts.append(first_attempt)

            while not all(attempt.last.is_last for attempt in attempts):
                if self._is_closed():
                    raise StoreUnavailableError(f"{tasks[0].action} was cancelled: the job ended")

                # Wait for the first heartbeat, and then collect all that have arrived.
                running = [attempt.heartbeats for attempt in attempts if not attempt.last.is_last]
                ray.wait(running, timeout=_POLL_S)
                ready = set(ray.wait(running, num_returns=len(running), timeout=0)[0])

                now_s = stopwatch.elapsed_s()
                for index, attempt in enumerate(attempts):
                    try:
                        self._poll(attempt, now_s, has_news=attempt.heartbeats in ready)
                    except _LostError as error:
                        attempts[index] = self._retry(attempt, str(error), expected, now_s)
                if on_written is not None:
                    on_written(sum(attempt.last.written_bytes for attempt in attempts))
        finally:
            for attempt in attempts:
                _cancel(attempt)
            remove_marker(location, expected.marker)
        return [attempt.last.result for attempt in attempts]

    def _start[R](
        self,
        task: StoreTask[R],
        number: int,
        expected: _Expected,
        now_s: float,
        group: str | None = None,
    ) -> _Attempt[R]:
        """Start one attempt at a task, on the machine of the placement group `group` if one is given."""
        strategy: object = "SPREAD"
        if group is not None:
            with suppress(ValueError):  # the shard has just moved
                strategy = PlacementGroupSchedulingStrategy(get_placement_group(group))
        remote = _remote_task().options(name=f"{self._job}: {task}", scheduling_strategy=strategy)
        return _Attempt(task, number, remote.remote(expected, task), now_s)

    def _poll[R](self, attempt: _Attempt[R], now_s: float, *, has_news: bool) -> None:
        """Read a Ray task's next heartbeat. Raises the task's error, or _LostError if a retry may help."""
        if attempt.last.is_last:
            return
        if not has_news:
            if now_s - attempt.heard_s > self._timeout_s:
                raise _LostError(f"the Ray task sent no heartbeat for {self._timeout_s:g} s")
            return

        try:
            attempt.last = ray.get(next(attempt.heartbeats), timeout=self._timeout_s)
        except RayTaskError as error:
            cause = unwrap_task_error(error)
            if isinstance(cause, StoreUnavailableError | CodeMismatchError | ImportError):
                raise _LostError(ray_error_reason(error)) from error
            raise cause from error
        except (RayError, StopIteration) as error:
            raise _LostError(ray_error_reason(error)) from error
        attempt.heard_s = now_s

    def _retry[R](
        self, lost: _Attempt[R], why: str, expected: _Expected, now_s: float
    ) -> _Attempt[R]:
        if lost.number == _ATTEMPTS:
            raise StoreUnavailableError(
                f"{lost.task} failed {_ATTEMPTS} times, last with: {why}. Check that the cluster's machines "
                "reach the store and have store.compact_after.memory free"
            )
        logger.warning("%s failed and is retried: %s", lost.task, why)
        _cancel(lost)
        return self._start(lost.task, lost.number + 1, expected, now_s)


def _cancel[R](attempt: _Attempt[R]) -> None:
    """Cancel an unfinished attempt. Errors are ignored, because a leftover task is harmless."""
    if not attempt.last.is_last:
        with suppress(RayError):
            ray.cancel(attempt.heartbeats, force=True)


@cache
def _remote_task() -> Any:
    """Return the Ray task. It requests no CPU, because the job's placement groups may hold them all."""
    return ray.remote(num_cpus=0, max_retries=0)(_run_with_heartbeats)


def _run_with_heartbeats[R](expected: _Expected, task: StoreTask[R]) -> Iterator[_Heartbeat]:
    """Run a task in a low-priority thread of this Ray worker, and yield heartbeats until it ends."""
    written_bytes = 0

    def record_progress(n_bytes: int) -> None:
        nonlocal written_bytes
        written_bytes = n_bytes

    with ThreadPoolExecutor(1, "store-task", initializer=deprioritize_below_training) as thread:
        future = thread.submit(
            lambda: task.run(_open_verified_store(expected, task), record_progress)
        )
        while not wait([future], _HEARTBEAT_S).done:
            yield _Heartbeat(written_bytes)
    trim_heap()  # Ray may keep this process for the next task
    yield _Heartbeat(written_bytes, is_last=True, result=future.result())


def _open_verified_store[R](expected: _Expected, task: StoreTask[R]) -> Location:
    """Open the store, after checking that this machine runs the job's code and sees the same store."""
    node = socket.gethostname()
    if code_fingerprint() != expected.fingerprint:
        raise CodeMismatchError(str(task), node, expected.fingerprint, code_fingerprint())
    location = open_location(expected.url)
    # Otherwise missing files would be mistaken for a damaged checkpoint.
    if fault := marker_fault(location, expected.marker):
        raise StoreUnavailableError(
            f"{node} does not share the job's store {location.url} ({fault}); {STORE_ADVICE}"
        )
    return location
