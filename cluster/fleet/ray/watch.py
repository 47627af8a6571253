"""Watching actors: who is up, who has gone, and that what has gone comes back.

Of every actor one call is pending that only its end answers (stay), so that the end of a process is
known at once, whoever killed it. Ray starts it again; what Ray has given up is made anew.

A process that hangs has not ended: it is asked for a sign of life every second, and killed where it gives none.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import ActorDiedError, ActorUnschedulableError, RayError, RayTaskError

from trilith.base.stopwatch import Attention
from trilith.cluster.fleet.ray.actors import end_hung
from trilith.cluster.fleet.ray.calls import said
from trilith.cluster.fleet.ray.internals import begun_actors, is_current_process

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ray import ObjectRef
    from ray.actor import ActorHandle

    from trilith.base.clock import Clock

logger = logging.getLogger(__name__)

# How long a round waits for news; also how soon a member that is added is looked at.
_ROUND_S = 0.1
# Ray needs over a second to start a process again; until then it answers at once that there is none.
_AGAIN_S = 0.1
# What failed while it was made is likely to fail again.
_ANEW_S = 2.0
_CLOSE_S = 10.0
# How often each is asked how it stands, and after how many seconds without an answer it hangs. A busy process answers:
# it has threads for that.
_PULSE_S, HUNG_S = 1.0, 5.0
# Beyond so many members, each is asked less often. Workers and failed seals report a silent shard sooner.
_PULSES_PER_S = 48
# Rounds get longer beyond 64 members. The death of a process still ends a round at once.
_VISITS_PER_S = 640
# After so long people are told that it does not answer.
_LATE_S = 2.0
# One that has never answered may be waiting for room, or compile kernels, which takes minutes the first time on a machine.
_BEGIN_S = 300.0
# One that hung, was replaced and hangs again may only be short of processor time, and starting it takes more of that: it has
# four times as long at most, and less again after so many seconds.
_MOST_DOUBLED, _CALM_S = 2, 120.0
_LONGEST_S = 60.0
# Another process is there by then, unless there is no room for it.
_BACK_S = 60.0


@dataclass(slots=True)
class Patience:
    """How long a process may be silent until it counts as hung: longer each time it was replaced lately, and so many
    times as long as others are silent too, since then their machine is short of time.
    """

    times: int = 0
    last_s: float = float("-inf")

    def seconds(self, now_s: float, silent: int = 1) -> float:
        """now_s: by a clock that only goes while somebody listens. silent: how many do not answer now."""
        if now_s - self.last_s > _CALM_S:
            self.times = 0
        doubled = min(self.times, _MOST_DOUBLED)
        return min(HUNG_S * 2.0**doubled * max(silent, 1), _LONGEST_S)

    def spend(self, now_s: float) -> None:
        """The process is replaced."""
        self.times, self.last_s = self.times + 1, now_s


@dataclass(eq=False)
class Member:
    """One actor, over all its processes. actor: its name. make: finds the actor, or makes it; may be called again.

    handle: the actor, None before there is one. process: of the one that is up, as it says itself;
    None while it is down or starting. fault: why it is not up, as far as that is known; is_broken: Ray
    has given it up, as where it failed while it was made, or it cannot be made anew. greeting: what it answered to hello.
    missed_s: it was up, and is not since then; has_hung: nor did it end by itself. asked_s: when hello_call was made;
    begun_s: since when its process is known to have begun, though it has not answered: all in seconds of the watch's
    attention. The rest is the watch's own.
    """

    name: str
    actor: str
    make: Callable[[], ActorHandle]
    handle: ActorHandle | None = None
    process: str | None = None
    fault: str | None = None
    is_broken: bool = False
    greeting: Any = None
    missed_s: float | None = None
    has_hung: bool = False
    stay_call: ObjectRef | None = field(default=None, repr=False)
    hello_call: ObjectRef | None = field(default=None, repr=False)
    due_s: float = 0.0
    asked_s: float = 0.0
    begun_s: float | None = None
    patience: Patience = field(default_factory=Patience, repr=False)


class Watch:
    """The thread that watches members. Everything else may be called from any thread.

    say: told who has gone, and who is back.
    """

    def __init__(self, clock: Clock, say: Callable[[str], None]) -> None:
        self._clock = clock
        self._say = say
        self._changed = threading.Condition()
        self._changes = self._seen = 0
        self._silent = 0
        self._members: list[Member] = []
        self._closed = self._ending = False
        self._attention = Attention(clock, _PULSE_S)
        self._looked_s = self._asked_ray_s = 0.0
        self._thread = threading.Thread(target=self._run, name="watch", daemon=True)

    @property
    def is_closed(self) -> bool:
        """Whether close() was called: nobody comes up any more, as far as this knows."""
        return self._closed

    @property
    def is_running(self) -> bool:
        """Whether start() was called."""
        return self._thread.ident is not None

    def start(self) -> None:
        self._thread.start()

    def let_go(self) -> None:
        """From now on, whoever ends has ended: nobody is started again, but by Ray."""
        with self._changed:
            self._ending = True

    def close(self) -> None:
        """Watch no more; what runs goes on."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        if self._thread.is_alive():
            self._thread.join(_CLOSE_S)

    def add(self, members: Sequence[Member]) -> None:
        """Have them run from now on."""
        with self._changed:
            self._members += members

    def remove(self, members: Sequence[Member]) -> None:
        """Look after them no more: what becomes of them is the caller's business."""
        with self._changed:
            self._members = [one for one in self._members if one not in members]

    def miss(self, members: Sequence[Member]) -> None:
        """They were up before anybody watched: those that are not up are missed from now on."""
        with self._changed:
            for member in members:
                if member.process is None and member.missed_s is None:
                    member.missed_s = self._looked_s

    def fault_of(self, member: Member) -> str | None:
        """Why a member that was up is away; None: it is not. One that is late to answer may hang."""
        if member.missed_s is not None:
            return _why_missed(member, self._looked_s - member.missed_s)
        late_s = self._looked_s - member.asked_s
        if member.process is None or member.hello_call is None or late_s < _LATE_S:
            return None
        return f"no answer for {late_s:.0f} s"

    def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until a process has come or gone since the last call; False where none did in time.

        One thread's.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._changes != self._seen or self._closed, timeout_s)
            changed, self._seen = self._changes != self._seen, self._changes
            return changed

    def wait_up(self, members: Sequence[Member], timeout_s: float) -> list[Member]:
        """Wait until all are up; those that are not."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._closed or all(one.process is not None for one in members), timeout_s
            )
            return [one for one in members if one.process is None]

    def wait_down(self, members: Sequence[Member], timeout_s: float) -> bool:
        """Wait until none of them is up; False where one still is."""
        with self._changed:
            return self._changed.wait_for(
                lambda: self._closed or all(one.process is None for one in members), timeout_s
            )

    def _run(self) -> None:
        while not self._closed:
            with self._changed:
                members = list(self._members)
            try:
                self._round(members)
            except Exception:
                # Ray between two states, or the cluster going down: the next round sees it anew.
                logger.exception("watching goes on")
                self._pause()

    def _round(self, members: Sequence[Member]) -> None:
        now_s = self._clock.monotonic_s()
        looked_s = self._looked_s = self._attention.look()
        self._find_begun(members, looked_s)
        self._silent = sum(
            one.process is not None
            and one.hello_call is not None
            and looked_s - one.asked_s >= _LATE_S
            for one in members
        )
        pulse_s = max(_PULSE_S, len(members) / _PULSES_PER_S)
        pending: dict[ObjectRef, Member] = {}
        news: list[ObjectRef] = []
        for member in members:
            if member.stay_call is None and now_s >= member.due_s and not self._ending:
                self._begin(member, looked_s)
            elif member.process is not None:
                self._feel_pulse(member, looked_s, pulse_s)
            elif member.begun_s is not None:
                self._give_up_silent(member, member.begun_s, looked_s)
            elif member.hello_call is not None and looked_s - member.asked_s >= _BEGIN_S:
                self._begin_anew(member, looked_s)
            for ref in (member.stay_call, member.hello_call):
                if ref is not None:
                    pending[ref] = member
                    if ref is member.stay_call or member.process is None:
                        news.append(ref)
        if not news:
            self._pause()
            return
        # A round costs time for every member, so a pulse does not end it. All responses are collected afterwards.
        round_s = max(_ROUND_S, min(len(members) / _VISITS_PER_S, _PULSE_S / 2))
        ray.wait(news, num_returns=1, timeout=round_s, fetch_local=False)
        ready, _ = ray.wait([*pending], num_returns=len(pending), timeout=0, fetch_local=False)
        for ref in ready:
            # If a member has gone, its other call no longer counts.
            if ref in (pending[ref].stay_call, pending[ref].hello_call):
                self._answered(pending[ref], ref)

    def _pause(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._closed, _ROUND_S)

    def _begin(self, member: Member, looked_s: float) -> None:
        """Have the actor there; ask it to stay, then who it is: the two are answered by one process."""
        try:
            member.handle = member.make()
            # In ps, Ray names a process after the call that began last, and this one does not end.
            member.stay_call = member.handle.stay.options(name=member.actor).remote()
            member.hello_call, member.asked_s = member.handle.hello.remote(), looked_s
        except (RayError, ValueError) as error:
            member.is_broken = member.missed_s is not None
            self._gone(member, error, _ANEW_S)

    def _begin_anew(self, member: Member, looked_s: float) -> None:
        """Have another process for one that has never answered: it may hang since it began."""
        if self._ending or member.handle is None or not is_current_process():
            return
        self._say(f"{member.name} has not begun after {_BEGIN_S:g} s; it is started again")
        self._end_process(member)
        # What waits for its first process may be answered by the next, or fail.
        member.hello_call, member.asked_s = member.handle.hello.remote(), looked_s

    def _find_begun(self, members: Sequence[Member], looked_s: float) -> None:
        """Look which processes have begun among those that have not answered yet: they hang, and did before there was this
        watch.
        """
        unheard = [one for one in members if one.process is None and one.hello_call is not None]
        if not unheard or looked_s - self._asked_ray_s < _PULSE_S:
            return
        self._asked_ray_s = looked_s
        begun = begun_actors()
        for member in unheard:
            is_late = member.actor in begun and looked_s - member.asked_s >= _PULSE_S
            member.begun_s = (member.begun_s or looked_s) if is_late else None

    def _feel_pulse(self, member: Member, looked_s: float, every_s: float) -> None:
        """Ask one that is up whether it still is, or give it up where it has not answered."""
        silent_s = looked_s - member.asked_s
        if member.hello_call is None and silent_s >= every_s and member.handle is not None:
            member.hello_call, member.asked_s = member.handle.hello.remote(), looked_s
        elif member.hello_call is not None:
            self._give_up_silent(member, member.asked_s, looked_s)

    def _give_up_silent(self, member: Member, since_s: float, looked_s: float) -> None:
        """Have a process replaced that has been silent for so long that it hangs."""
        longest_s = member.patience.seconds(looked_s, self._silent)
        if self._ending or looked_s - since_s < longest_s:
            return
        # This waits while the head cannot be reached. By then the member may have answered, or this process may turn out
        # to be the one that was cut off.
        if not is_current_process() or _has_answered(member):
            return
        member.patience.spend(looked_s)
        with self._changed:
            member.process, member.fault = None, f"no answer for {longest_s:g} s"
            self._tell()
        member.missed_s, member.has_hung = looked_s, True
        member.hello_call = member.begun_s = None
        self._say(f"{member.name} hangs, without an answer for {longest_s:g} s; it is replaced")
        if member.handle is not None:
            end_hung(member.handle, member.actor)

    def _answered(self, member: Member, ref: ObjectRef) -> None:
        try:
            answer = ray.get(ref, timeout=0)
        except RayTaskError as error:
            # It runs, and has failed all the same: another process has to begin anew.
            self._gone(member, error, _ANEW_S)
            member.is_broken = member.missed_s is not None
            self._end_process(member)
            return
        except RayError as error:
            for_good = isinstance(error, ActorDiedError | ActorUnschedulableError)
            member.is_broken = for_good
            self._gone(member, error, _ANEW_S if for_good else _AGAIN_S)
            return
        if ref == member.stay_call:
            self._gone(member, None, _ANEW_S)  # ended in order
            self._end_process(member)
            return
        member.hello_call = member.begun_s = None
        with self._changed:
            is_new = member.process != _process_of(answer)
            member.greeting, member.fault, member.is_broken = answer, None, False
            member.process = _process_of(answer)
            if is_new:
                self._tell()
        if member.missed_s is not None:
            member.missed_s, member.has_hung = None, False
            self._say(f"{member.name} is up again")

    def _end_process(self, member: Member) -> None:
        """Have Ray start its actor again."""
        if member.handle is not None and not self._ending:
            ray.kill(member.handle, no_restart=False)

    def _gone(self, member: Member, error: Exception | None, again_s: float) -> None:
        member.stay_call = member.hello_call = member.begun_s = None
        member.due_s = self._clock.monotonic_s() + again_s
        with self._changed:
            fault = None if error is None else said(error)
            if member.process is None and fault == member.fault:
                return
            has_gone = member.process is not None and not self._ending
            member.process, member.fault = None, fault
            self._tell()
        if has_gone:
            member.missed_s = self._looked_s
            why = f" ({fault})" if isinstance(error, RayTaskError) else ""
            self._say(f"{member.name} has ended{why}; it is started again")

    def _tell(self) -> None:
        self._changes += 1
        self._changed.notify_all()


def _has_answered(member: Member) -> bool:
    call = member.hello_call
    return call is not None and bool(ray.wait([call], timeout=0, fetch_local=False)[0])


def _why_missed(member: Member, away_s: float) -> str:
    if member.is_broken and member.fault:
        return f"it cannot be started again: {member.fault}"
    if member.begun_s is not None:
        return "its process does not answer"
    what = "it hung" if member.has_hung else "its process has ended"
    if away_s < _BACK_S:
        return f"{what}, and is started again"
    return f"{what}, and has not come back for {away_s:.0f} s: see whether the cluster has room for it (ray status)"


def _process_of(greeting: Any) -> str:
    """Of a host's status, a report, or a worker's hello."""
    process: str = getattr(greeting, "identity", greeting).process
    return process
