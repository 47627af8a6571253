"""Operations under way: what each waits for, whose turn it is to change the job, and cancelling one that only waits."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, OperationCancelledError, SpecError
from trilith.cluster.coordinator.reports import Operation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock

# Another operation is waited for so long.
TURN_S = 10.0
# How soon a cancelled one notices, and how long is waited until it has ended.
_LOOK_S = 0.1
_ENDED_S = 20.0
# What is over sooner is not told.
_SAY_AFTER_S = 2.0


class Waiting:
    """How an operation tells what it waits for. This one tells nobody, and nobody cancels it."""

    def waits_for(self, what: str, now: str = "") -> None:
        """Called again and again while it waits. now: how that stands, which changes.

        Raises OperationCancelledError.
        """

    def goes_on(self) -> None:
        """It waits no more. Raises OperationCancelledError."""

    def changes(self) -> None:
        """From now on it changes the job, and runs to its end. Raises OperationCancelledError."""


NOBODY = Waiting()


class Undertaking(Waiting):
    """One operation, which its own thread tells of; others look at it, and cancel it."""

    def __init__(self, name: str, clock: Clock, say: Callable[[str], None]) -> None:
        self.name = name
        self.kind = name.partition(" ")[0]
        self._clock = clock
        self._say = say
        self._since_us = clock.now_us()
        self._deciding = threading.Lock()
        self._is_changing = False
        self._cancelled: str | None = None
        self._waits_for: str | None = None
        self._what: str | None = None
        self._waits_since_s = 0.0
        self._told: set[str] = set()
        self.ended = threading.Event()

    def waits_for(self, what: str, now: str = "") -> None:
        """Where it takes a while, the job's messages have it once."""
        self._check()
        now_s = self._clock.monotonic_s()
        if what != self._what:
            self._what, self._waits_since_s = what, now_s
        self._waits_for = f"{what}; {now}" if now else what
        if now_s - self._waits_since_s >= _SAY_AFTER_S and what not in self._told:
            self._told.add(what)
            self._say(f"{self.name} waits for {self._waits_for}")

    def goes_on(self) -> None:
        self._what = self._waits_for = None
        self._check()

    def changes(self) -> None:
        self._what = self._waits_for = None
        with self._deciding:
            self._check()
            self._is_changing = True

    def cancel(self, why: str) -> bool:
        """Have it end with nothing changed; False: it changes the job already. why: for whoever began it."""
        with self._deciding:
            if self._is_changing:
                return False
            self._cancelled = why
            return True

    def seen(self) -> Operation:
        """As others see it."""
        return Operation(self.name, self._waits_for, self._since_us, not self._is_changing)

    def _check(self) -> None:
        if self._cancelled is not None:
            raise OperationCancelledError(
                f"{self.name} was cancelled ({self._cancelled}); nothing was changed"
            )


class Operations:
    """All that is under way in a job. Safe to use from any thread.

    turn: held by whoever changes the job, an operator or the job itself.
    """

    def __init__(self, clock: Clock, say: Callable[[str], None]) -> None:
        self.turn = threading.Lock()
        self._clock = clock
        self._say = say
        self._changing = threading.Lock()
        self._under_way: list[Undertaking] = []
        self._holder: Undertaking | None = None
        self._state: str | None = None

    @property
    def state(self) -> str | None:
        """What the job is at instead of training, while somebody has the turn; None: nothing."""
        return self._state

    def listed(self) -> tuple[Operation, ...]:
        """What is under way, in the order in which it began."""
        with self._changing:
            return tuple(one.seen() for one in self._under_way)

    @contextmanager
    def begun(self, name: str, *, is_single: bool = False) -> Iterator[Undertaking]:
        """An operation of an operator, under way.

        is_single: refused while another of its kind is, which is the first word of its name. Raises JobBusyError.
        """
        one = Undertaking(name, self._clock, self._say)
        with self._changing:
            for other in self._under_way:
                if is_single and other.kind == one.kind:
                    raise _refused(other, name)
            self._under_way.append(one)
        try:
            yield one
        finally:
            with self._changing:
                self._under_way.remove(one)
            one.ended.set()

    @contextmanager
    def last(self, name: str) -> Iterator[Undertaking]:
        """The end of the job is under way: whatever only waits is cancelled, and nobody cancels this."""
        one = Undertaking(name, self._clock, self._say)
        one.changes()
        with self._changing:
            for other in self._under_way:
                other.cancel("the job ends")
            self._under_way.append(one)
        try:
            yield one
        finally:
            with self._changing:
                self._under_way.remove(one)

    @contextmanager
    def alone(
        self, one: Undertaking, state: str | None, *, patience_s: float = TURN_S
    ) -> Iterator[None]:
        """Its turn to change the job. state: what status tells of meanwhile.

        patience_s: how long it waits for others. Raises JobBusyError, OperationCancelledError.
        """
        by_s = self._clock.monotonic_s() + patience_s
        while not self.turn.acquire(timeout=_LOOK_S):
            holder = self._holder
            if self._clock.monotonic_s() >= by_s:
                raise _refused(holder, one.name)
            one.waits_for(f"{_called(holder)} to end")
        self._holder, self._state = one, state
        try:
            one.goes_on()
            yield
        finally:
            self._holder = self._state = None
            self.turn.release()

    def cancel(self, name: str | None = None) -> Operation:
        """Cancel an operation that only waits, and wait until it has ended.

        name: None: the only one there is; of several with one name the latest.
        Raises SpecError where it is not clear which, JobBusyError where it changes the job already.
        """
        with self._changing:
            found = list(self._under_way)
        chosen = [one for one in found if name in (None, one.name)]
        names = ", ".join(repr(one.name) for one in found)
        if not found:
            raise SpecError("nothing is under way that could be cancelled")
        if not chosen:
            raise SpecError(f"there is no operation {name!r} under way; there is {names}")
        if name is None and len(chosen) > 1:
            raise SpecError(f"several operations are under way; say which to cancel: {names}")
        one = chosen[-1]
        seen = one.seen()
        if not one.cancel("by an operator"):
            raise JobBusyError(
                f"{one.name} changes the job already, so it cannot be cancelled any more; it goes on to its end"
            )
        one.ended.wait(_ENDED_S)
        return seen


def _called(holder: Undertaking | None) -> str:
    """None: the guard, or the change from history to the live stream."""
    return "what the job does by itself" if holder is None else holder.name


def _refused(holder: Undertaking | None, name: str) -> JobBusyError:
    return JobBusyError(
        f"{_called(holder)} is under way, so {name} was not started; try again once it has ended"
    )
