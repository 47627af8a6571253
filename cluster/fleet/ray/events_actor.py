"""The Ray actor that receives a job's events and joins them into examples."""

from __future__ import annotations

import logging
import os
import threading
import uuid
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import RayError

from trilith.base.clock import SystemClock
from trilith.base.errors import JobBusyError, NotSharedError
from trilith.base.module_calls import delegate_module_calls
from trilith.base.system import sync_file
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.cluster.fleet.ray.actors import (
    find_coordinator,
    hold_resources,
    local_actor_resources,
    member_actors,
)
from trilith.cluster.fleet.ray.calls import call_actor, ray_error_reason
from trilith.cluster.fleet.ray.probe import this_node_name
from trilith.cluster.fleet.ray.shard_actor import set_up_process
from trilith.ingest.errors import EventsStartError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.ingest.joiner.status import JoinStatus
    from trilith.ps.withdrawals import WithdrawalChange

logger = logging.getLogger(__name__)

# A run's first actor writes the run's random token to this file in the streams folder. Later actors look for the token,
# to check that they see the same disk. No stream can have this name.
_RUN_FILE = ".run-{job}"
# A relayed call times out after five seconds.
_COORDINATOR_S = 4.5


@dataclass(frozen=True, slots=True)
class EventsHello:
    """The identity of the actor's process. `process` is a random ID, which changes with each restart."""

    process: str
    pid: int


class EventsActor:
    """The events service and joiner as a Ray actor. If killed, it resumes from the event streams on disk."""

    def __init__(self, job: JobText, token: str, is_first: bool, run: int = 0) -> None:
        """Start the events service and the joiner. Raises job-file errors or NotSharedError.

        If an earlier run still controls the job, only load their code, and wait for a call of open().

        token: The random string with which the run marks the folder of its streams.
        is_first: Whether this is the first actor of its run.
        """
        set_up_process(self)
        delegate_module_calls(job.module_results)
        self._hello = EventsHello(uuid.uuid4().hex, os.getpid())
        self._ended = threading.Event()
        self._error: EventsStartError | None = None
        self._plan = plan = job.config()
        self._token = token
        self._run = run
        self._open_lock = threading.Lock()
        self._has_opened = False
        self._held_resources: object = None
        notify = partial(_notify, job.name, run)
        self._loop = ClosedLoop(plan, SystemClock(), notify, _CoordinatorClient(job.name, run))

        if run and _has_predecessor(job.name, run):
            self._loop.warm_up()
        else:
            # Ray restarts an actor with its original arguments.
            was_restarted = ray.get_runtime_context().was_current_actor_reconstructed
            self._open(marks_streams=is_first and not was_restarted)

    def open(self) -> None:
        """Take over the streams and the port from a predecessor that has stopped. Idempotent.

        Raises EventsStartError.
        """
        self._open(marks_streams=True)
        self.hello()

    def hello(self) -> EventsHello:
        """Return the process's identity. Raises EventsStartError if it could not listen."""
        if self._error is not None:
            raise self._error
        return self._hello

    def is_open(self) -> bool:
        """Return whether the service has started and has not been stopped."""
        return self._has_opened and self._error is None and not self._ended.is_set()

    def held(self) -> tuple[str, dict[str, float]]:
        """Return this actor's node ID and the resources that it holds there."""
        return local_actor_resources(self._plan.cluster.resources.events)

    def joining(self) -> JoinStatus | None:
        """Return the joiner's status, or None if there is no joiner."""
        return self._loop.join_status

    def stay(self) -> None:
        """Block until a graceful stop. If the process dies first, the call fails."""
        self._ended.wait()

    def stop(self) -> None:
        """Finish the requests in flight, commit the joined examples, and stop."""
        self._loop.close()
        self._ended.set()

    def _open(self, *, marks_streams: bool) -> None:
        plan = self._plan
        with self._open_lock:
            if self._has_opened:
                return
            try:
                if plan.streams is not None:
                    prepare_streams = _mark_streams if marks_streams else _check_streams
                    prepare_streams(plan.streams, plan.name, self._token)
                self._loop.start()
            except EventsStartError as error:
                self._error = error  # hello() raises it
            self._has_opened = True
            if self._run:
                self._held_resources = hold_resources(plan.cluster.resources.events)


@dataclass(frozen=True, slots=True)
class _CoordinatorClient:
    """Calls a run's coordinator for the events service. Thread-safe."""

    job: str
    run: int

    def change_withdrawals(self, changes: Sequence[WithdrawalChange], *, wait: bool) -> None:
        self._call("change_withdrawals", changes, wait=wait)

    def forget(self, feature: str, ids: Sequence[str]) -> bool:
        return bool(self._call("forget", feature, ids))

    def _call(self, method: str, *arguments: object, **named: object) -> Any:
        try:
            handle = find_coordinator(self.job, self.run)
        except RayError as error:
            raise JobBusyError(f"cannot find the coordinator: {ray_error_reason(error)}") from error
        return call_actor("the coordinator", handle, method, _COORDINATOR_S, *arguments, **named)


def _has_predecessor(job: str, run: int) -> bool:
    """Return whether an earlier run has an events service, or a coordinator that could restart one."""
    return any(
        actor.run < run and actor.member in ("coordinator", "events")
        for actor in member_actors(job).values()
    )


def _mark_streams(folder: Path, job: str, token: str) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / _RUN_FILE.format(job=job)).open("w") as file:
            print(token, file=file, flush=True)
            sync_file(file.fileno())
    except OSError as error:
        raise EventsStartError(f"cannot write to {folder}: {error}; check events.path") from error


def has_run_token(folder: Path | str, job: str, token: str) -> bool:
    with suppress(OSError):
        return Path(folder, _RUN_FILE.format(job=job)).read_text(errors="replace").strip() == token
    return False


def _check_streams(folder: Path, job: str, token: str) -> None:
    """Raise NotSharedError if the machine has come back with another disk."""
    if not has_run_token(folder, job, token):
        raise NotSharedError(
            f"{this_node_name()} no longer has the job's streams in {folder}; mount their disk there, or "
            "restart the job without them"
        )


def _notify(job: str, run: int, message: str) -> None:
    """Log a warning, and forward it to the CLI commands that are monitoring the job."""
    logger.warning("%s", message)
    with suppress(RayError):  # the head is unreachable
        coordinator = find_coordinator(job, run)
        if coordinator is not None:
            coordinator.hear.remote(message)
