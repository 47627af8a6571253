"""A stream that is read once and shared by several consumer threads, which each get every item in order.

Items form a linked list, so an item is freed once all consumers have passed it. The consumer that reaches the
end produces the next items for all, and none may lead the slowest by more than `most_ahead`. Consumers take
turns, because running more of them than there are CPUs would only cause GIL contention.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Generic, TypeVar, cast

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

T = TypeVar("T")

# How often a waiting follower checks whether it should stop.
_POLL_S = 0.05
# The number of items that a follower processes before it yields to others.
_TURN = 16


class _Link(Generic[T]):
    """A node of the item list. The last node has `has_ended` set, and `failure` if reading failed."""

    __slots__ = ("failure", "has_ended", "item", "next")

    def __init__(self, item: T | None = None) -> None:
        self.item = item
        self.next: _Link[T] | None = None
        self.has_ended = False
        self.failure: Exception | None = None


class SharedStream(Generic[T]):
    """An iterator shared by a fixed number of consumer threads (followers), each of which gets every item.

    spent_s: The CPU seconds spent producing items so far.
    """

    def __init__(
        self,
        items: Iterator[T],
        *,
        followers: int,
        most_ahead: int,
        at_once: int = 1,
        at_work: int | None = None,
        processor_s: Callable[[], float],
    ) -> None:
        """Share `items` among `followers` consumer threads. At most `at_work` (None: all) run at once.

        most_ahead: The maximum number of items by which the fastest consumer may lead the slowest.
        at_once: The number of items to produce at a time.
        """
        self._items = items
        self._most_ahead = max(most_ahead, at_once)
        self._at_once = at_once
        # Waking the waiting followers for every item would cost more than it saves.
        self._reported_every = max(1, self._most_ahead // 8)
        self._cpu_s = processor_s
        self.spent_s = 0.0
        self._last: _Link[T] = _Link()
        self._begins: list[_Link[T] | None] = [self._last] * followers
        # Each entry is written only by its follower. None means that the follower has left.
        self._taken: list[int | None] = [0] * followers
        self._turns = threading.Semaphore(at_work or followers)
        self._has_turn = [False] * followers
        self._making = threading.Lock()
        self._moved = threading.Condition()
        self._waiting = 0

    @property
    def is_over(self) -> bool:
        """Whether all consumers have stopped reading."""
        return all(taken is None for taken in self._taken)

    def has_begun(self, follower: int) -> bool:
        """Return whether a follower has started reading."""
        return self._begins[follower] is None

    def follow(self, follower: int, is_left: Callable[[], bool]) -> Iterator[T]:
        """Yield all items to one follower, once. `is_left` is polled while waiting, to stop early.

        An error from the underlying iterator is raised in every follower, after the items before it.
        """
        link, self._begins[follower] = cast("_Link[T]", self._begins[follower]), None
        taken = left = 0
        try:
            while True:
                following = link.next
                if following is None:
                    self._end_turn(follower)  # never wait while holding a permit
                    left = 0
                    if not self._wait_for_next(link, taken, is_left):
                        return
                    continue
                link = following
                if link.has_ended:
                    if link.failure is not None:
                        raise link.failure
                    return
                if not left:
                    self._end_turn(follower)
                    while not self._turns.acquire(timeout=_POLL_S):
                        if is_left():
                            return
                    self._has_turn[follower], left = True, _TURN
                left -= 1
                taken += 1
                self._taken[follower] = taken
                if self._waiting and taken % self._reported_every == 0:
                    self._report()
                yield cast("T", link.item)
        finally:
            self.leave(follower)

    def leave(self, follower: int) -> None:
        """Remove a follower, so that the others no longer wait for it. Idempotent."""
        self._begins[follower] = None
        self._taken[follower] = None
        self._end_turn(follower)
        self._report()

    def _end_turn(self, follower: int) -> None:
        with self._moved:
            had_turn, self._has_turn[follower] = self._has_turn[follower], False
        if had_turn:
            self._turns.release()

    def _report(self) -> None:
        with self._moved:
            self._moved.notify_all()

    def _wait_for_next(self, link: _Link[T], taken: int, is_left: Callable[[], bool]) -> bool:
        """Produce the next items, or wait for another consumer to do so. Return False if this one must stop."""
        while link.next is None:
            if is_left():
                return False
            if not self._has_room(taken):
                with self._moved:
                    self._waiting += 1
                    self._moved.wait_for(lambda: self._has_room(taken), _POLL_S)
                    self._waiting -= 1
            elif self._making.acquire(timeout=_POLL_S):
                try:
                    if link.next is None:
                        self._make()
                finally:
                    self._making.release()
        return True

    def _has_room(self, taken: int) -> bool:
        slowest = min((count for count in self._taken if count is not None), default=taken)
        return taken - slowest < self._most_ahead

    def _make(self) -> None:
        began_s = self._cpu_s()
        for _ in range(self._at_once):
            link: _Link[T] = _Link()
            try:
                link.item = next(self._items)
            except StopIteration:
                link.has_ended = True
            except Exception as error:  # noqa: BLE001  raised to each follower
                link.has_ended, link.failure = True, error
            before, self._last = self._last, link
            before.next = link
            if link.has_ended:
                break
        self.spent_s += self._cpu_s() - began_s
