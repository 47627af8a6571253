"""Run a job's events service and joiner together in one process, locally or on Ray."""

from __future__ import annotations

import logging
import threading
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.ingest.errors import OffsetsReusedError, WorkerError
from trilith.ingest.joiner.published_counts import read_published_counts
from trilith.ingest.joiner.status import JoinStallDetector

if TYPE_CHECKING:
    from collections.abc import Callable

    import pyarrow as pa

    from trilith.base.clock import Clock
    from trilith.ingest.events_service.catalog import EventsCoordination
    from trilith.ingest.events_service.server import EventsServer
    from trilith.ingest.joiner.process import JoinerProcess
    from trilith.ingest.joiner.status import JoinStatus
    from trilith.job.plan import JobConfig

logger = logging.getLogger(__name__)

# A failed joiner restarts from its last commit after this delay.
_PAUSE_S = 2.0
_JOIN_S = 10.0
# A joiner's error is reported again only after this time without any error.
_QUIET_S = 600.0
# After a pause, the joiner waits this much beyond the idle timeout for events that were in flight.
_BEYOND_IDLE_S = 15.0
# Opening streams takes milliseconds.
_OPEN_S = 5.0
# start() imports these modules, so that a job without an events service does not.
_LAZY_MODULES = (
    "trilith.ingest.events_service.catalog",
    "trilith.ingest.events_service.relay",
    "trilith.ingest.events_service.server",
    "trilith.ingest.joiner.process",
)


class ClosedLoop:
    """A job's events service and the joiner that turns its events into training examples.

    Call start() and close() from the same thread. Run `trilith join` separately only if one thread is too
    slow.
    """

    def __init__(
        self,
        plan: JobConfig,
        clock: Clock,
        notify: Callable[[str], None],
        coordinator: EventsCoordination | None = None,
    ) -> None:
        """Set up the services without starting them. Any thread may call `notify` with a user message."""
        self._plan = plan
        self._coordinator = coordinator
        self._open_join = None if plan.separate_joiners else plan.open_join
        self._clock = clock
        self._notify = notify
        self._stack = ExitStack()
        self._stop = threading.Event()
        self._has_opened = threading.Event()
        self._server: EventsServer | None = None
        self._watch = JoinStallDetector(clock)
        self._append_to_topic = None if plan.open_topic is None else plan.open_topic()

    @property
    def join_status(self) -> JoinStatus | None:
        """The status of this process's joiner, or the summed counts of separate ones. None if neither is known."""
        if not self._plan.separate_joiners:
            return None if self._open_join is None else self._watch.state
        counts = read_published_counts(self._plan.separate_joiners)
        if counts is None:
            return None
        self._watch.record_counts(counts)
        return self._watch.state

    @property
    def address(self) -> str | None:
        """The events service's host:port, or None if the job has none."""
        return None if self._server is None else self._server.address

    def warm_up(self) -> None:
        """Load the code and the kernels that start() needs, without opening a stream or a port."""
        for module in _LAZY_MODULES:
            import_module(module)
        if self._open_join is not None:
            from trilith.job.warmup import warm_up_joiner

            warm_up_joiner()

    def start(self) -> None:
        """Start the joiner and the events service. If this raises EventsStartError, call close().

        The joiner opens its streams first, because otherwise a client could create them and lock the joiner
        out.
        """
        plan = self._plan
        if self._open_join is not None:
            thread = threading.Thread(target=self._run_joiner, name="join", daemon=True)
            thread.start()
            self._stack.callback(thread.join, _JOIN_S)
            self._has_opened.wait(_OPEN_S)

        if plan.events is not None:
            from trilith.ingest.events_service.catalog import JobCatalog
            from trilith.ingest.events_service.relay import publish_address
            from trilith.job.opening.events import create_events_server

            catalog = None
            if self._coordinator is not None and plan.events.rules is not None:
                catalog = JobCatalog(plan.examples, plan.events.rules, self._coordinator)
            server = create_events_server(plan.events, self._clock, catalog)
            self._server = self._stack.enter_context(server)
            publish_address(plan.events, self._server.address)

    def append_impressions(self, records: pa.RecordBatch) -> None:
        """Append a replica's impressions, and return when they are durable. Raises ingest.errors.SinkError."""
        settings = self._plan.serve.impressions
        if self._append_to_topic is not None:
            self._append_to_topic(records)
        elif self._server is not None and settings is not None:
            self._server.streams.stream(settings.stream).append(records)

    def close(self) -> None:
        """Stop the events service and then the joiner. Idempotent."""
        self._stop.set()
        self._stack.close()

    def _record_progress(self, process: JoinerProcess) -> None:
        self._watch.record(process.counts, process.watermark_us, process.watermark_delay_s)
        self._watch.waits_for = process.waits_for

    def _run_joiner(self) -> None:
        from trilith.ingest.joiner.process import JoinerProcess

        reported: set[str] = set()
        failed_s = float("-inf")
        self._watch.mark_started(_BEYOND_IDLE_S)  # the disk may hang before anything is open
        while not self._stop.is_set() and self._open_join is not None:
            try:
                with self._open_join() as plan:
                    self._has_opened.set()
                    with JoinerProcess(plan, self._clock) as process:
                        # While a partition is idle, the others wait for it.
                        self._watch.mark_started(plan.idle_s + _BEYOND_IDLE_S)
                        # Record the counts now, so that the first step's losses count as recent.
                        self._record_progress(process)
                        process.run(self._stop, partial(self._record_progress, process))
            except Exception as error:
                is_expected = isinstance(error, WorkerError | PsError)
                fault = str(error) if is_expected else f"{type(error).__name__}: {error}"
                self._has_opened.set()
                self._watch.record_failure(fault)
                if isinstance(error, OffsetsReusedError):
                    self._notify(f"the joiner has stopped: {error}")
                    return

                before_s = failed_s
                failed_s = self._clock.monotonic_s()
                if failed_s >= before_s + _QUIET_S:
                    reported.clear()
                if fault not in reported:
                    reported.add(fault)
                    self._notify(f"the joiner has stalled: {fault}; retrying")
                    if not is_expected:
                        logger.exception("the joiner has failed")
                self._stop.wait(_PAUSE_S)
