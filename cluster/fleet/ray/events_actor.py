"""The actor that closes the loop of a job on a cluster: it takes events, and joins them to examples."""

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
from trilith.cluster.fleet.ray.actors import find_coordinator, held_here
from trilith.cluster.fleet.ray.shard_actor import settle
from trilith.ingest.errors import EventsStartError

if TYPE_CHECKING:
    from trilith.cluster.fleet.ray.shipping import Shipped
    from trilith.ingest.joiner.standing import JoinStanding

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class EventsHello:
    """The process that answers."""

    process: str
    pid: int


class EventsActor:
    """For ray.remote. Killed at any moment and started again, it goes on where its folder stands."""

    def __init__(self, job: Shipped) -> None:
        """Raises what resolving the job does."""
        settle(self)
        self._hello = EventsHello(uuid.uuid4().hex, os.getpid())
        self._ended = threading.Event()
        self._error: EventsStartError | None = None
        plan = job.plan(source=False)
        self._needs = plan.cluster.resources.events
        self._loop = ClosedLoop(plan, SystemClock(), partial(_say, job.name))
        try:
            self._loop.start()
        except EventsStartError as error:
            self._error = error

    def hello(self) -> EventsHello:
        """Who is there. Raises EventsStartError where it cannot listen."""
        if self._error is not None:
            raise self._error
        return self._hello

    def is_open(self) -> bool:
        """Whether it has started, and not been stopped."""
        return self._error is None and not self._ended.is_set()

    def held(self) -> tuple[str, dict[str, float]]:
        return held_here(self._needs)

    def joining(self) -> JoinStanding | None:
        """How the joiner stands; None: nobody joins here."""
        return self._loop.joining

    def stay(self) -> None:
        """Return once it has ended in order. If the process dies first, the call fails."""
        self._ended.wait()

    def stop(self) -> None:
        """Finish the calls under way, save what was joined, and end."""
        self._loop.close()
        self._ended.set()


def _say(job: str, message: str) -> None:
    """Have whoever follows the job know."""
    logger.warning("%s", message)
    with suppress(RayError):  # the head is away
        coordinator = find_coordinator(job)
        if coordinator is not None:
            coordinator.hear.remote(message)
