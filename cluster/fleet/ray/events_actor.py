"""The Ray actor that receives a job's events and joins them into examples."""

from __future__ import annotations

import logging
import os
import threading
import uuid
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ray.exceptions import RayError

from trilith.base.clock import SystemClock
from trilith.cluster.fleet.closed_loop import ClosedLoop
from trilith.cluster.fleet.ray.actors import find_coordinator, local_actor_resources
from trilith.cluster.fleet.ray.shard_actor import set_up_process
from trilith.ingest.errors import EventsStartError

if TYPE_CHECKING:
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.ingest.joiner.status import JoinStatus

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class EventsHello:
    process: str
    pid: int


class EventsActor:
    """The events service and joiner as a Ray actor. If killed, it resumes from the event streams on disk."""

    def __init__(self, job: JobText) -> None:
        """Start the events service and the joiner. Raises job-file errors."""
        set_up_process(self)
        self._hello = EventsHello(uuid.uuid4().hex, os.getpid())
        self._ended = threading.Event()
        self._error: EventsStartError | None = None
        plan = job.config()
        self._required_resources = plan.cluster.resources.events
        self._loop = ClosedLoop(plan, SystemClock(), partial(_notify, job.name))
        try:
            self._loop.start()
        except EventsStartError as error:
            self._error = error

    def hello(self) -> EventsHello:
        """Return the process's identity. Raises EventsStartError if it could not listen."""
        if self._error is not None:
            raise self._error
        return self._hello

    def is_open(self) -> bool:
        """Return whether the service has started and has not been stopped."""
        return self._error is None and not self._ended.is_set()

    def held(self) -> tuple[str, dict[str, float]]:
        return local_actor_resources(self._required_resources)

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


def _notify(job: str, message: str) -> None:
    """Log a warning, and forward it to the CLI commands that are monitoring the job."""
    logger.warning("%s", message)
    with suppress(RayError):  # the head is unreachable
        coordinator = find_coordinator(job)
        if coordinator is not None:
            coordinator.hear.remote(message)
