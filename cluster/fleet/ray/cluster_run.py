"""The client through which a CLI command monitors and stops one run of a job on a Ray cluster."""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ray.exceptions import RayError

from trilith.base.errors import PsError, ShardUnavailableError
from trilith.base.units import AddressMessage
from trilith.cluster.errors import EventsDownError, ReplacedError, RunError, UnsavedError
from trilith.cluster.fleet.ray.actors import find_coordinator
from trilith.cluster.fleet.ray.calls import call_actor
from trilith.cluster.fleet.ray.ending import kill_run, remove_stopped_run
from trilith.cluster.fleet.ray.internals import actor_id
from trilith.cluster.fleet.ray.old_replicas import find_replicas
from trilith.cluster.fleet.ray.readiness import NotServingError, ServingDeadline, Wait, find_wait
from trilith.cluster.fleet.ray.replacing import is_being_replaced

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Iterator

    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.report import JobPoll, JobResult
    from trilith.cluster.fleet.ray.shipping import JobText
    from trilith.worker.metrics.progress import RunProgress

# The interval between polls, and the longer one after so many polls in which a job had no news.
_POLL_S = 0.25
_IDLE_POLL_S = 1.0
_IDLE_POLLS = 8
_POLL_DEADLINE_S = 10.0
# Ray restarts a coordinator in seconds. After this long, a command that waits for the end of the stream gives up.
_LOST_S = 180.0
# Time for workers to pause, the last checkpoint, replicas' last requests, and the digest.
FINISH_S = 600.0
# A coordinator that has missed the last poll gets only this long to respond before the job is stopped without it.
_RETURN_S = 30.0


class _MessageCursor(NamedTuple):
    """A coordinator's process ID, and how many of its messages have been passed on."""

    process: str | None
    seen: int


class _PollPace:
    """Slows the polls down while a running job has no news."""

    def __init__(self) -> None:
        # The steps or examples at the last poll, or None if the job was still starting.
        self._examples: int | None = 0
        self._quiet_polls = 0

    def record(self, poll: JobPoll) -> None:
        """Count the polls in a row that bring neither examples nor messages, once the job has started."""
        examples = (poll.progress.steps or poll.progress.examples) if poll.progress else None
        is_quiet = examples is not None and examples == self._examples and not poll.said
        self._quiet_polls = self._quiet_polls + 1 if is_quiet else 0
        self._examples = examples

    @property
    def interval_s(self) -> float:
        return _POLL_S if self._quiet_polls < _IDLE_POLLS else _IDLE_POLL_S


class ClusterRun:
    """A handle on one run of a job on the connected Ray cluster. Not thread-safe.

    attached: The job was already running. has_begun: Training has started. failed: It failed to start.
    ended_elsewhere: Another command stopped the job gracefully and will remove its processes.
    notify, step: Receive messages for the user, and startup steps.
    """

    def __init__(
        self,
        job: JobText,
        coordinator: ActorHandle,
        run: int,
        *,
        attached: bool,
        notify: Callable[[str], None],
        step: Callable[[str], None],
        clock: Clock,
    ) -> None:
        self.job = job
        self._coordinator = coordinator
        self._run = run
        self.attached = attached
        self.has_begun = self.failed = self.ended_elsewhere = False
        self._notify = notify
        self._step = step
        self._clock = clock

        self._message_cursor = _MessageCursor(process=None, seen=0)
        # The latest addresses of each service, by the start of the message that announces them.
        self._announced: dict[str, set[str]] = {}
        # Whether finish() has succeeded, and whether monitor() has seen the stream end without a failure.
        self._has_finished = self._has_reached_end = False
        self._reported_step: str | None = None
        # The name by which the coordinator tells this command from others that poll it.
        self._name = secrets.token_hex(8)
        # The final result, if a poll has shown that another command ended the run.
        self._result: JobResult | None = None
        self._is_detached = False
        # The time since which the coordinator has not responded, or None while it responds.
        self._lost_since_s: float | None = None

    def monitor(
        self,
        stop: threading.Event,
        on_progress: Callable[[RunProgress], None],
        *,
        hold: bool = False,
    ) -> JobPoll | None:
        """Report progress until `stop` is set, the job is stopped or, unless `hold`, the stream ends.

        Returns the last status. Raises the job's startup error, ReplacedError if another command took the job
        over, or RunError if the run had ended before this command saw it train, the events service stays down, or the
        coordinator is gone or, without `hold`, stays unresponsive.
        """
        poll: JobPoll | None = None
        for poll in self._polls(stop, gives_up=not hold):
            if self._result is not None:  # another command has ended the run
                if not self.has_begun:
                    raise RunError(
                        f"another command ended this run of {self.job.name} before this command saw it "
                        "train; run the same command again to start the job"
                    )
                return poll
            has_ended_or_failed = self._handle_poll(poll, on_progress)
            if has_ended_or_failed and not hold:
                self._has_reached_end = poll.failure is None
                return poll
            if isinstance(poll.failure, EventsDownError):
                raise poll.failure
        return poll

    def wait_until_serving(
        self, stop: threading.Event, on_progress: Callable[[RunProgress], None], timeout_s: float
    ) -> bool:
        """Report progress until the run serves in place of any earlier run. Return False if `stop` is set first.

        timeout_s: How long the run may make no progress toward serving.
        Raises the job's error, NotServingError, or RunError if the run ends or its coordinator is lost.
        """
        deadline = ServingDeadline(timeout_s, self._clock)
        for poll in self._polls(stop, gives_up=True):
            if self._result is not None:
                raise RunError("another command ended this run before it served")
            self._handle_poll(poll, on_progress)
            if poll.failure is not None:
                raise poll.failure

            has_started = poll.step is None
            replicas = find_replicas(self.job.name) if has_started else []
            is_catching_up = has_started and self._ask_coordinator(
                "is_catching_up", otherwise=False
            )
            wait = find_wait(poll, replicas, self._run, is_catching_up=is_catching_up)
            if wait is None and not self._ask_coordinator(
                "has_published_addresses", otherwise=True
            ):
                wait = Wait("the store does not list the replicas yet")
            if wait is None:
                # The coordinator may have reported the takeover since the last poll.
                with suppress(ShardUnavailableError):
                    self._handle_poll(self._poll_coordinator(), on_progress)
                return True
            deadline.check(wait)
        return False

    def finish(self, *, digest: bool = False) -> JobResult:
        """Stop the job gracefully and return its result. Raises RunError if that fails."""
        if self._result is not None:
            return self._result
        try:
            if self._lost_since_s is not None:
                call_actor("the coordinator", self._coordinator, "job", _RETURN_S)
            outcome: JobResult = call_actor(
                "the coordinator",
                self._coordinator,
                "finish",
                FINISH_S,
                # Pass keywords, because the handle of an actor from another release rejects positional arguments.
                follower=self._name,
                digest=digest,
                to_end=self._has_reached_end,
            )
        except PsError as error:
            self._raise_if_superseded()
            raise UnsavedError(
                f"{self.job.name} could not be stopped cleanly, and will resume from its newest "
                f"checkpoint next time: {error}"
            ) from error

        self.ended_elsewhere = outcome.is_handed_over
        self._has_finished = True
        return outcome

    def detach(self, message: str | None = None) -> None:
        """Leave the job running when this command ends, and report that with `message` or with general advice."""
        self._is_detached = True
        self._notify(
            message
            or f"{self.job.name} keeps running; end it with trilith stop. Run the same command to attach "
            "again if its coordinator is healthy; otherwise use trilith serve --replace"
        )

    def clean_up_after_error(self, error: BaseException) -> None:
        """Clean up after an error in this command. Raises RunError if processes cannot be stopped.

        A job that may be serving, or is only late to serve, keeps running, unless it was told to stop. A job that
        this command only attached to also keeps running, unless it failed to start.
        """
        was_told_to_stop = self._has_finished or isinstance(error, UnsavedError)
        if not was_told_to_stop:
            if self.ended_elsewhere or (self.attached and not self.failed):
                return
            if isinstance(error, NotServingError) or self._may_be_serving():
                self.detach()
        self.clean_up()

    def clean_up(self) -> None:
        """Kill this run's remaining actors, unless it is detached or another command cleans up."""
        name = self.job.name
        if self._is_detached or self.ended_elsewhere or self._is_superseded():
            return
        # A replacing command does not touch a job that has finished.
        if not self._has_finished and is_being_replaced(name):
            self._notify(f"another command is replacing {name}, so its processes are left running")
            return
        if not self.attached:
            self._step("stopping the job's processes")
        remove = remove_stopped_run if self._has_finished else kill_run
        remove(name, self._run, self._notify, self._clock)

    def _may_be_serving(self) -> bool:
        """Return whether any replica of this run may be serving requests."""
        try:
            replicas = [
                replica for replica in find_replicas(self.job.name) if replica.run == self._run
            ]
        except RayError:  # the head is unreachable
            return True
        # A replica without a state has not responded. It counts only if the run has finished starting.
        return any(
            replica.may_be_serving and (self.has_begun or replica.state is not None)
            for replica in replicas
        )

    def _ask_coordinator(self, question: str, *, otherwise: bool) -> bool:
        """Call a coordinator method that returns a bool. Return `otherwise` if it does not respond."""
        try:
            return bool(
                call_actor("the coordinator", self._coordinator, question, _POLL_DEADLINE_S)
            )
        except ShardUnavailableError:
            return otherwise  # the next poll reports the outage

    def _is_superseded(self) -> bool:
        """Return whether a newer run of the job has replaced this run or is replacing it."""
        name = self.job.name
        coordinator = find_coordinator(name)
        if coordinator is not None:
            return bool(actor_id(coordinator) != actor_id(self._coordinator))
        # A replica `is_behind` once a replacing command has detached it from its run.
        states = (replica.state for replica in find_replicas(name) if replica.run == self._run)
        return is_being_replaced(name) or any(state and state["is_behind"] for state in states)

    def _raise_if_superseded(self) -> None:
        if self._is_superseded():
            self.ended_elsewhere = True
            raise ReplacedError(self.job.name)

    def _polls(self, stop: threading.Event, *, gives_up: bool) -> Iterator[JobPoll]:
        """Yield the job's status again and again until `stop` is set, and report outages of the coordinator.

        Raises ReplacedError, or RunError if the coordinator is gone or, with `gives_up`, stays unresponsive.
        """
        pace = _PollPace()
        while not stop.is_set():
            try:
                poll = self._poll_coordinator()
            except ShardUnavailableError as error:
                self._handle_missed_poll(error, gives_up=gives_up)
            else:
                if self._lost_since_s is not None:
                    self._lost_since_s = None
                    self._notify("the coordinator is responding again")
                yield poll
                pace.record(poll)
            stop.wait(pace.interval_s)

    def _handle_missed_poll(self, error: ShardUnavailableError, *, gives_up: bool) -> None:
        now_s = self._clock.monotonic_s()
        self._check_coordinator_exists()
        if self._lost_since_s is None:
            self._lost_since_s = now_s
            remark = "; training and serving do not wait for it" if self.has_begun else " yet"
            self._notify(f"{error.where} does not respond{remark} ({error.why})")
        elif gives_up and now_s - self._lost_since_s >= _LOST_S:
            raise RunError(
                f"the coordinator of {self.job.name} has not responded for {_LOST_S:g} s; check "
                "the cluster (ray status), then run the same command again"
            ) from error

    def _poll_coordinator(self) -> JobPoll:
        def poll_once() -> JobPoll:
            process, seen = self._message_cursor
            poll: JobPoll = call_actor(
                "the coordinator",
                self._coordinator,
                "look",
                _POLL_DEADLINE_S,
                process=process,  # by keyword, as in finish()
                seen=seen,
                follower=self._name,
            )
            return poll

        poll = poll_once()
        if poll.result is not None:
            self._result = poll.result
            self.ended_elsewhere = True
            self._notify(
                f"{self.job.name} is being replaced by another command; its replicas keep serving until "
                "the new ones are ready"
                if poll.result.is_handed_over
                else f"{self.job.name} was stopped by another command (trilith stop, or another driver)"
            )
            with suppress(PsError):
                poll_once()  # This tells the coordinator that it need not wait for this process.
        return poll

    def _check_coordinator_exists(self) -> None:
        """Raise ReplacedError or RunError if Ray reports that this run's coordinator is gone."""
        with suppress(RayError):
            self._raise_if_superseded()
            if find_coordinator(self.job.name) is None:
                raise RunError(
                    f"the coordinator of {self.job.name} is gone: another user or Ray stopped it. Run the same "
                    "command again to resume from the newest checkpoint"
                )

    def _handle_poll(self, poll: JobPoll, on_progress: Callable[[RunProgress], None]) -> bool:
        """Pass on the job's messages and progress, and return whether the job has ended or failed."""
        for message in poll.said:
            self._notify(message)
        # A new coordinator numbers its messages from 0.
        cursor = self._message_cursor
        seen_before = cursor.seen if cursor.process == poll.process else 0
        self._message_cursor = _MessageCursor(poll.process, seen_before + len(poll.said))

        # A step means that the job is still starting.
        if poll.step is not None:
            if poll.failure is not None:
                self.failed = True
                raise poll.failure
            if poll.step != self._reported_step:
                self._reported_step = poll.step
                self._step(poll.step)
            return False

        self.has_begun = True
        self._announce_addresses("ps-admin reaches this job at", poll.admin)
        self._announce_addresses("status page:", poll.page)
        self._announce_addresses("accepting events on", poll.events)
        self._announce_addresses("serving HTTP at", *poll.http)
        self._announce_addresses(f"serving {self.job.name} on", *poll.serving)
        if poll.progress is not None:
            on_progress(poll.progress)
        return poll.ended or poll.failure is not None

    def _announce_addresses(self, text: str, *addresses: str | None) -> None:
        """Report a service's addresses if they have changed. A new coordinator may not know them yet."""
        known = [address for address in addresses if address]
        if known and set(known) != self._announced.get(text):
            self._announced[text] = set(known)
            self._notify(AddressMessage(f"{text} {', '.join(known)}"))
