"""Supervise a job's actors, and restart those that die or hang.

Each actor has a pending stay() call, which fails as soon as its process dies. Ray restarts the process, and
this module recreates actors that Ray has given up on. Each process is also pinged every second, and killed if
it stops responding.

A ping is a hello() call. The fields of a WatchedActor show its state:
- Down: `stay_call` is None. The watcher gets or creates the actor once the monotonic clock reaches `due_s`.
- Starting: Both calls are pending, and `process` is None. The start timeout applies.
- Running but silent: As above, but Ray lists the actor as alive, so `begun_s` is set. The hang timeout applies.
- Up: `process` is set. `hello_call` is the pending ping, or None between pings.
- Killed as hung: Only `stay_call` is pending. Its failure leads back to the first state.

One thread supervises all actors, in *rounds*. A round sends the calls that are due, waits briefly, and handles the
responses. `polled_s` is the time of the current round, on a stopwatch that excludes pauses of this process. All
timestamps but `due_s` are on that stopwatch.

That thread writes the fields of a WatchedActor. Other threads only clear `process` in remove() and set `missed_s` in
mark_failed_if_down(). `process` changes under the lock `_changed`, so that threads can wait for it. The status reads
the fields without the lock.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import ActorDiedError, ActorUnschedulableError, RayError, RayTaskError

from trilith.base.errors import ArgumentError
from trilith.base.stopwatch import Stopwatch
from trilith.cluster.coordinator.reports import Unresponsive
from trilith.cluster.fleet.ray.actors import kill_hung_actor
from trilith.cluster.fleet.ray.calls import ray_error_reason
from trilith.cluster.fleet.ray.exits import exit_causes
from trilith.cluster.fleet.ray.internals import actor_process, is_current_process, live_actors

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ray import ObjectRef
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.internals import ActorProcess

logger = logging.getLogger(__name__)

# How long a round waits for events. This also bounds the delay until a new actor is noticed.
_ROUND_S = 0.1
_ALL_UP_ROUND_S = 0.25
# The pause before calling an actor again after its process has exited. Ray needs over a second to restart a process,
# and calls fail immediately until then.
_AGAIN_S = 0.1
# An actor whose constructor failed is likely to fail again.
_RETRY_AFTER_FAILURE_S = 2.0
_CLOSE_S = 10.0
# The ping interval. A busy process still responds, because it has spare threads.
_PING_S = 1.0
# With more actors, each is pinged less often. Workers and failed seals report a silent shard sooner.
_MAX_PINGS_PER_S = 48
# A round visits every actor, so rounds get longer than _ROUND_S beyond 64 actors. The death of a process still ends a
# round at once.
_VISITS_PER_S = 640
# After this long, the status reports the process as unresponsive.
_LATE_S = 2.0
# A new process may be waiting for resources or compiling kernels, which first takes minutes.
_BEGIN_S = 300.0
# A process that hangs again after a restart may only lack CPU, which restarts make worse. Its timeout doubles
# up to twice, and resets after a calm period.
_MAX_DOUBLINGS = 2
_CALM_S = 120.0
# A timeout grows to at most this, or to twice the configured one if that is more.
_LONGEST_S = 60.0
# A replacement process is up within this time, unless the cluster lacks capacity.
_BACK_S = 60.0
# Ray records why a process has exited within this time.
_CAUSE_S = 15.0


@dataclass(slots=True)
class HangTimeout:
    """The adaptive timeout after which a silent process counts as hung.

    It grows with recent restarts, and with the number of silent processes, which suggests overloaded
    machines.

    times: The number of restarts since the last calm period. last_s: The time of the last restart.
    """

    times: int = 0
    last_s: float = float("-inf")

    def timeout_s(self, least_s: float, now_s: float, silent: int = 1) -> float:
        """Return the timeout in seconds, and forget the restarts after a calm period.

        least_s: The configured timeout. silent: The number of processes that are currently unresponsive.
        """
        if now_s - self.last_s > _CALM_S:
            self.times = 0
        doublings = min(self.times, _MAX_DOUBLINGS)
        grown_s = least_s * 2.0**doublings * max(silent, 1)
        limit_s = max(2 * least_s, _LONGEST_S)
        return min(grown_s, limit_s)

    def record_restart(self, now_s: float) -> None:
        """Record that the process is being restarted."""
        self.times = self.times + 1
        self.last_s = now_s


@dataclass(eq=False)
class WatchedActor:
    """One supervised actor, across its restarts. The module's docstring lists its states."""

    name: str  # for messages, such as worker-0
    actor: str  # its name in Ray
    make: Callable[[], ActorHandle]  # gets or creates the actor
    handle: ActorHandle | None = None
    process: str | None = None  # the ID of its process while it is up
    fault: str | None = None  # the error with which it is down, if any
    is_broken: bool = False  # Ray gave up on it, or it cannot be recreated
    greeting: Any = None  # its latest response to hello()
    missed_s: float | None = None  # when it went down; None while it is up or first starts
    has_hung: bool = False  # it is down because it was killed as hung
    failed_restarts: int = 0  # consecutive replacements that raised an error while starting
    where: ActorProcess | None = None  # the machine and PID of its latest process
    cause: str | None = None  # Ray's record of why its process has exited, while it is down
    stay_call: ObjectRef | None = field(default=None, repr=False)
    hello_call: ObjectRef | None = field(default=None, repr=False)
    due_s: float = 0.0  # when to get or create it next, on the monotonic clock
    requested_s: float = 0.0  # when the latest hello() was sent
    placed_s: float = 0.0  # when Ray last had an actor for it, even one that fails to start
    begun_s: float | None = None  # since when its process is known to run, if it never responded
    timeout: HangTimeout = field(default_factory=HangTimeout, repr=False)


class ActorWatcher:
    """A background thread that supervises actors. `notify` reports those that die or return. Thread-safe."""

    def __init__(
        self, clock: Clock, notify: Callable[[str], None], hang_s: float, start_s: float = 0.0
    ) -> None:
        """Create the watcher. `hang_s` is cluster.hang_timeout, and `start_s` is cluster.start_timeout."""
        self._hang_timeout_s = hang_s
        self._start_timeout_s = start_s
        # The processes whose cause of exit is not known yet, with the time of each exit.
        self._exited: dict[ActorProcess, tuple[WatchedActor, float]] = {}
        self._clock = clock
        self._notify = notify
        self._changed = threading.Condition()
        # Held while an actor is being created. Take it before `_changed`.
        self._creating = threading.Lock()
        # The number of changes of state so far, and its value when wait_for_change() last returned.
        self._changes = 0
        self._seen_changes = 0
        # The number of actors that are up, but late with a response.
        self._silent_count = 0
        self._members: list[WatchedActor] = []
        self.is_closed = False
        self._is_ending = False  # set by stop_restarting()
        self._stopwatch = Stopwatch(clock, _PING_S)
        self._polled_s = 0.0
        # When Ray was last queried for its live actors, and for the causes of exits.
        self._ray_queried_s = 0.0
        self._explained_s = 0.0
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)

    @property
    def is_running(self) -> bool:
        """Whether start() was called."""
        return self._thread.ident is not None

    def start(self) -> None:
        self._thread.start()

    def stop_restarting(self) -> None:
        """Stop restarting actors that exit. Ray may still restart them."""
        with self._changed:
            self._is_ending = True

    def close(self) -> None:
        """Stop supervising. The actors keep running."""
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()
        if self._thread.is_alive():
            self._thread.join(_CLOSE_S)

    def add(self, members: Sequence[WatchedActor]) -> None:
        """Start and supervise these actors."""
        with self._changed:
            self._members += members

    def remove(self, members: Sequence[WatchedActor]) -> None:
        """Stop supervising these actors, without killing them. Once this returns, none of them is created again.

        The caller can then kill them and release their placement groups. An actor that was created after that would
        wait for its group forever, and its replacement would get it by name.
        """
        with self._creating, self._changed:
            self._members = [member for member in self._members if member not in members]
            for member in members:
                member.process = None  # its exit is then not reported

    def mark_failed_if_down(self, members: Sequence[WatchedActor]) -> None:
        """Mark each of these actors that is not running as failed, rather than as still starting."""
        with self._changed:
            for member in members:
                if member.process is None and member.missed_s is None:
                    member.missed_s = self._polled_s

    def actor_fault(self, member: WatchedActor) -> str | None:
        """Return why an actor that was up is now down or slow to respond, or None."""
        if member.missed_s is not None:
            return _absence_reason(member, self._polled_s - member.missed_s)
        late_s = self._polled_s - member.requested_s
        if member.process is None or member.hello_call is None or late_s < _LATE_S:
            return None
        return Unresponsive(f"no response for {late_s:.0f} s")

    def unplaced_s(self, member: WatchedActor) -> float:
        """Return how long an actor has had no machine, counted at most from the start of this watcher."""
        return self._polled_s - member.placed_s

    def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until a process has started or exited since the last call, or return False. For one thread only."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._changes != self._seen_changes or self.is_closed, timeout_s
            )
            changed = self._changes != self._seen_changes
            self._seen_changes = self._changes
            return changed

    def wait_up(self, members: Sequence[WatchedActor], timeout_s: float) -> list[WatchedActor]:
        """Wait until all these actors are up, and return those that are not."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.is_closed or all(member.process is not None for member in members),
                timeout_s,
            )
            return [member for member in members if member.process is None]

    def wait_until_down(self, members: Sequence[WatchedActor], timeout_s: float) -> bool:
        """Wait until all these actors are down. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self.is_closed or all(member.process is None for member in members),
                timeout_s,
            )

    def _run(self) -> None:
        while not self.is_closed:
            with self._changed:
                members = list(self._members)
            try:
                self._supervise_once(members)
            except Exception:
                # Ray is in a transient state or shutting down, so retry in the next round.
                logger.exception("checking the job's actors failed; retrying")
                self._wait_for_next_round()

    def _supervise_once(self, members: Sequence[WatchedActor]) -> None:
        """Run one round: act on each actor according to its state, and then wait for responses."""
        now_s = self._clock.monotonic_s()
        polled_s = self._polled_s = self._stopwatch.elapsed_s()
        self._explain_exits(polled_s)
        self._find_starting_actors(members, polled_s)
        self._silent_count = sum(
            member.process is not None
            and member.hello_call is not None
            and polled_s - member.requested_s >= _LATE_S
            for member in members
        )

        ping_every_s = max(_PING_S, len(members) / _MAX_PINGS_PER_S)
        begin_s = max(_BEGIN_S, self._start_timeout_s)
        pending: dict[ObjectRef, WatchedActor] = {}
        urgent: list[ObjectRef] = []  # the calls that end when a process exits or starts
        for member in members:
            if member.stay_call is None and now_s >= member.due_s and not self._is_ending:
                self._start_actor(member, polled_s)
            elif member.process is not None:  # up
                self._ping(member, polled_s, ping_every_s)
            elif member.begun_s is not None:  # running but silent
                self._restart_if_silent(member, member.begun_s, polled_s)
            elif member.hello_call is not None and polled_s - member.requested_s >= begin_s:
                self._restart_hung_at_startup(member, polled_s, begin_s)

            for ref in (member.stay_call, member.hello_call):
                if ref is not None:
                    pending[ref] = member
                    member.placed_s = polled_s
                    if ref is member.stay_call or member.process is None:
                        urgent.append(ref)

        if urgent:
            self._await_responses(pending, urgent, _round_length_s(members))
        else:
            self._wait_for_next_round()

    def _await_responses(
        self, pending: dict[ObjectRef, WatchedActor], urgent: list[ObjectRef], round_s: float
    ) -> None:
        """Wait up to `round_s` for one of the `urgent` calls, and then handle all `pending` calls that have ended.

        The pings of actors that are up are not urgent, because each further round costs time for every actor.
        """
        ray.wait(urgent, num_returns=1, timeout=round_s, fetch_local=False)
        ready, _ = ray.wait([*pending], num_returns=len(pending), timeout=0, fetch_local=False)
        for ref in ready:
            member = pending[ref]
            # If an actor has died, handling one of its calls clears both, and the other no longer counts.
            if ref in (member.stay_call, member.hello_call):
                self._handle_response(member, ref)

    def _wait_for_next_round(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self.is_closed, _ROUND_S)

    def _start_actor(self, member: WatchedActor, polled_s: float) -> None:
        """Get or create the Ray actor, and start the calls that detect its exit (stay) and its start (hello).

        stay() is called before hello(), so that the same process receives both.
        """
        try:
            with self._creating:
                if member not in self._members:  # removed since this round began
                    return
                member.handle = member.make()
            # In ps, Ray names a process after its latest call, and this call never returns.
            member.stay_call = member.handle.stay.options(name=member.actor).remote()
            member.hello_call = member.handle.hello.remote()
            member.requested_s = polled_s
        except ArgumentError:  # an invalid job, which another attempt would not repair
            raise
        except (RayError, ValueError) as error:
            member.is_broken = member.missed_s is not None  # only if this was a restart
            self._handle_exit(member, error, _RETRY_AFTER_FAILURE_S)

    def _restart_hung_at_startup(
        self, member: WatchedActor, polled_s: float, begin_s: float
    ) -> None:
        """Restart a process that has never responded, because it may have hung while starting."""
        if self._is_ending or member.handle is None or not is_current_process():
            return
        self._notify(f"{member.name} has not started after {begin_s:g} s; restarting it")
        self._kill_process(member)
        # The pending call may or may not reach the next process, so send a new one.
        member.hello_call = member.handle.hello.remote()
        member.requested_s = polled_s

    def _explain_exits(self, polled_s: float) -> None:
        """Report why processes have exited. Ray records the cause some time after their calls have failed."""
        if not self._exited or polled_s - self._explained_s < _PING_S:
            return
        self._explained_s = polled_s

        # Query each process, but give up afterward on those that exited at least _CAUSE_S ago.
        exited = self._exited
        self._exited = {
            where: (member, exited_s)
            for where, (member, exited_s) in exited.items()
            if polled_s - exited_s < _CAUSE_S
        }
        for where, cause in exit_causes(exited).items():
            member, _ = exited[where]
            self._exited.pop(where, None)
            is_down = member.missed_s is not None
            member.cause = cause if is_down else None
            self._notify(f"{member.name} exited: {cause}")

    def _find_starting_actors(self, members: Sequence[WatchedActor], polled_s: float) -> None:
        """Set `begun_s` of the starting actors that Ray lists as alive, but whose first hello() is overdue."""
        unheard = [
            member for member in members if member.process is None and member.hello_call is not None
        ]
        if not unheard or polled_s - self._ray_queried_s < _PING_S:
            return
        self._ray_queried_s = polled_s
        alive = live_actors()
        for member in unheard:
            is_late = member.actor in alive and polled_s - member.requested_s >= _PING_S
            if not is_late:
                member.begun_s = None
            elif not member.begun_s:
                member.begun_s = polled_s

    def _ping(self, member: WatchedActor, polled_s: float, every_s: float) -> None:
        """Ping a live actor, or restart it if its last ping has timed out."""
        is_due = polled_s - member.requested_s >= every_s
        if member.hello_call is not None:
            self._restart_if_silent(member, member.requested_s, polled_s)
        elif is_due and member.handle is not None:
            member.hello_call = member.handle.hello.remote()
            member.requested_s = polled_s

    def _restart_if_silent(self, member: WatchedActor, since_s: float, polled_s: float) -> None:
        """Restart a process if it has been silent for longer than its timeout."""
        longest_s = member.timeout.timeout_s(self._hang_timeout_s, polled_s, self._silent_count)
        if self._is_ending or polled_s - since_s < longest_s:
            return
        # is_current_process() blocks while the head is unreachable. When it returns, the actor may have responded,
        # or this process may turn out to be the one that was cut off.
        if not is_current_process() or _has_responded(member):
            return

        member.timeout.record_restart(polled_s)
        with self._changed:
            member.process = None
            member.fault = f"no response for {longest_s:g} s"
            self._signal_change()
        member.missed_s = polled_s
        member.has_hung = True
        member.hello_call = member.begun_s = None
        self._notify(
            f"{member.name} is hung (no response for {longest_s:g} s); restarting it. If its machine is "
            "only slow, raise cluster.hang_timeout"
        )
        if member.handle is not None:
            kill_hung_actor(member.handle, member.actor)

    def _handle_response(self, member: WatchedActor, ref: ObjectRef) -> None:
        """Handle the end of an actor's stay() or hello() call. Only a successful hello() leaves the actor up."""
        try:
            response = ray.get(ref, timeout=0)
        except RayTaskError as error:
            # The process runs but the call failed, so restart it.
            self._handle_exit(member, error, _RETRY_AFTER_FAILURE_S)
            member.is_broken = member.missed_s is not None
            self._kill_process(member)
            return
        except RayError as error:
            has_ray_given_up = isinstance(error, ActorDiedError | ActorUnschedulableError)
            member.is_broken = has_ray_given_up
            retry_s = _RETRY_AFTER_FAILURE_S if has_ray_given_up else _AGAIN_S
            self._handle_exit(member, error, retry_s)
            if isinstance(error, ActorDiedError) and error.actor_init_failed:
                self._record_failed_start(member)
            return

        if ref == member.stay_call:
            self._handle_exit(member, None, _RETRY_AFTER_FAILURE_S)  # it stopped gracefully
            self._kill_process(member)
        else:
            self._handle_hello(member, response)

    def _handle_hello(self, member: WatchedActor, response: Any) -> None:
        """Mark an actor as up. `response` is its process's identity, or a status that contains the identity."""
        member.hello_call = member.begun_s = None
        process: str = getattr(response, "identity", response).process
        with self._changed:
            if member not in self._members:  # removed since this round began
                return
            is_new = member.process != process
            member.greeting = response
            member.fault = None
            member.is_broken = False
            member.process = process
            member.failed_restarts = 0
            if is_new:
                self._signal_change()

        if member.missed_s is not None:
            member.missed_s = None
            member.has_hung = False
            member.cause = None
            self._notify(f"{member.name} is up again")
        if is_new:
            member.where = actor_process(member.handle)

    def _record_failed_start(self, member: WatchedActor) -> None:
        """Count and report a failed restart. The operation that adds a process reports its first start."""
        if member.missed_s is not None:
            member.failed_restarts += 1
            if member.failed_restarts == 1:
                self._notify(f"{member.name} cannot be restarted: {member.fault}")

    def _kill_process(self, member: WatchedActor) -> None:
        """Kill an actor's process so that Ray restarts it, unless the job is ending."""
        if member.handle is not None and not self._is_ending:
            ray.kill(member.handle, no_restart=False)

    def _handle_exit(self, member: WatchedActor, error: Exception | None, retry_s: float) -> None:
        """Mark an actor as down, to be started again in `retry_s`. `error` is None after a graceful stop."""
        member.stay_call = member.hello_call = member.begun_s = None
        member.due_s = self._clock.monotonic_s() + retry_s
        with self._changed:
            fault = None if error is None else ray_error_reason(error)
            # The actor is already known to be down for this reason.
            if member.process is None and fault == member.fault:
                return
            is_unexpected_exit = member.process is not None and not self._is_ending
            member.process = None
            member.fault = fault
            self._signal_change()

        if is_unexpected_exit:
            member.missed_s = self._polled_s
            has_raised = isinstance(error, RayTaskError)
            why = f" ({fault})" if has_raised else ""
            self._notify(f"{member.name} has exited{why}; restarting it")
            # Only Ray knows why a process died without raising an error. See _explain_exits().
            if member.where is not None and error is not None and not has_raised:
                self._exited[member.where] = member, self._polled_s

    def _signal_change(self) -> None:
        self._changes += 1
        self._changed.notify_all()


def _round_length_s(members: Sequence[WatchedActor]) -> float:
    """Return how long a round waits for responses. This grows with the number of actors, up to half of _PING_S."""
    least_s = _ALL_UP_ROUND_S if all(member.process for member in members) else _ROUND_S
    scaled_s = min(len(members) / _VISITS_PER_S, _PING_S / 2)
    return max(least_s, scaled_s)


def _has_responded(member: WatchedActor) -> bool:
    call = member.hello_call
    if call is None:
        return False
    ready, _ = ray.wait([call], timeout=0, fetch_local=False)
    return bool(ready)


def _absence_reason(member: WatchedActor, away_s: float) -> str:
    if member.is_broken and member.fault:
        return f"it cannot be restarted: {member.fault}"
    if member.begun_s is not None:
        return "its process does not respond"
    what = "it hung" if member.has_hung else "its process exited"
    what += f" ({member.cause})" if member.cause else ""
    if away_s < _BACK_S:
        return f"{what}, and is being restarted"
    return (
        f"{what}, and has been down for {away_s:.0f} s; check that the cluster has capacity for it (ray "
        "status)"
    )
