"""A stream that is read once and shared by several consumer threads, which each get every item in order.

Items form a linked list, so an item is freed once all consumers have passed it. The consumer that reaches the
end produces the next items for all, and none may lead the slowest by more than `most_ahead`. A consumer needs one
of a limited number of *permits* to run, because more running threads than CPUs would only cause GIL contention.
"""

from __future__ import annotations

import math
import threading
from typing import TYPE_CHECKING, cast

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# How often a waiting follower checks whether it should stop.
_POLL_S = 0.05
# The number of items that a follower processes before it yields to others.
_TURN = 16


class _Link[T]:
    """A node of the item list. The last node has `has_ended` set, and `failure` if reading failed.

    total_bytes: The size of all items up to this one.
    """

    __slots__ = ("failure", "has_ended", "item", "next", "total_bytes")

    def __init__(self, item: T | None = None) -> None:
        self.item = item
        self.next: _Link[T] | None = None
        self.has_ended = False
        self.total_bytes = 0.0
        self.failure: Exception | None = None


class SharedStream[T]:
    """An iterator shared by a fixed number of consumer threads (followers), each of which gets every item.

    spent_s: The CPU seconds spent producing items so far.
    """

    def __init__(
        self,
        items: Iterator[T],
        *,
        followers: int,
        most_ahead: int,
        most_bytes: float = math.inf,
        size_of: Callable[[T], float] = lambda _: 0,
        at_once: int = 1,
        at_work: int | None = None,
        processor_s: Callable[[], float],
    ) -> None:
        """Share `items` among `followers` consumer threads. At most `at_work` (None: all) run at once.

        most_ahead: The maximum number of items by which the fastest consumer may lead the slowest.
        most_bytes: The maximum size of that lead, as measured by `size_of`. One more item may exceed it.
        at_once: The number of items to produce at a time.
        processor_s: Returns the CPU time in seconds, for `spent_s`.
        """
        self._items = items
        self._max_ahead = max(most_ahead, at_once)
        self._most_bytes = most_bytes
        self._size_of = size_of
        self._at_once = at_once
        # Waking the waiting followers for every item would cost more than it saves.
        self._notify_every = max(1, self._max_ahead // 8)
        self._cpu_s = processor_s
        self.spent_s = 0.0

        # The end of the list, which begins as a node without an item. `_produce_lock` guards it, `_items` and `spent_s`.
        self._last: _Link[T] = _Link()
        # A follower's entry becomes None when it starts or leaves, so that the first items can be freed.
        self._start_links: list[_Link[T] | None] = [self._last] * followers
        # The number of items that each follower has taken. Only that follower counts it up. None means that it has left.
        self._taken: list[int | None] = [0] * followers
        # The size of those items, which is infinite once the follower has left.
        self._taken_bytes = [0.0] * followers

        self._permits = threading.Semaphore(at_work or followers)
        self._has_permit = [False] * followers
        self._produce_lock = threading.Lock()
        self._progressed = threading.Condition()
        # The number of followers that wait for the slowest one. It is read without the lock, because a missed
        # notification only delays a waiter until its next poll.
        self._waiter_count = 0

    @property
    def is_finished(self) -> bool:
        """Whether all consumers have stopped reading."""
        return all(taken is None for taken in self._taken)

    def has_started(self, follower: int) -> bool:
        """Return whether a follower has started reading."""
        return self._start_links[follower] is None

    def iter_for_follower(self, follower: int, is_left: Callable[[], bool]) -> Iterator[T]:
        """Yield all items to one follower, once. `is_left` is polled while waiting, to stop early.

        An error from the underlying iterator is raised in every follower, after the items before it.
        """
        link = cast("_Link[T]", self._start_links[follower])
        self._start_links[follower] = None
        taken = 0
        rest_of_turn = 0  # the number of items that the follower may still take with its permit
        try:
            while True:
                following = link.next
                if following is None:
                    self._release_permit(follower)  # never wait while holding a permit
                    rest_of_turn = 0
                    if not self._wait_for_next(link, taken, is_left):
                        return
                    continue

                link = following
                if link.has_ended:
                    if link.failure is not None:
                        raise link.failure
                    return

                if not rest_of_turn:  # give the others a chance to get the permit
                    self._release_permit(follower)
                    while not self._permits.acquire(timeout=_POLL_S):
                        if is_left():
                            return
                    self._has_permit[follower] = True
                    rest_of_turn = _TURN

                rest_of_turn -= 1
                taken += 1
                self._taken[follower] = taken
                self._taken_bytes[follower] = link.total_bytes
                if self._waiter_count and taken % self._notify_every == 0:
                    self._notify_followers()
                yield cast("T", link.item)
        finally:
            self.remove_follower(follower)

    def remove_follower(self, follower: int) -> None:
        """Remove a follower, so that the others no longer wait for it. Idempotent."""
        self._start_links[follower] = None
        self._taken[follower] = None
        self._taken_bytes[follower] = math.inf
        self._release_permit(follower)
        self._notify_followers()

    def _release_permit(self, follower: int) -> None:
        with self._progressed:
            had_permit = self._has_permit[follower]
            self._has_permit[follower] = False
        if had_permit:
            self._permits.release()

    def _notify_followers(self) -> None:
        with self._progressed:
            self._progressed.notify_all()

    def _wait_for_next(self, link: _Link[T], taken: int, is_left: Callable[[], bool]) -> bool:
        """Produce the next items, or wait for another consumer to do so. Return False if this one must stop."""
        while link.next is None:
            if is_left():
                return False
            if not self._can_read_ahead(taken):
                with self._progressed:
                    self._waiter_count += 1
                    self._progressed.wait_for(lambda: self._can_read_ahead(taken), _POLL_S)
                    self._waiter_count -= 1
            elif self._produce_lock.acquire(timeout=_POLL_S):
                try:
                    if link.next is None:
                        self._produce_items()
                finally:
                    self._produce_lock.release()
        return True

    def _can_read_ahead(self, taken: int) -> bool:
        slowest = min((count for count in self._taken if count is not None), default=taken)
        return taken - slowest < self._max_ahead and not self._is_out_of_bytes()

    def _is_out_of_bytes(self) -> bool:
        return self._last.total_bytes - min(self._taken_bytes) >= self._most_bytes

    def _produce_items(self) -> None:
        began_s = self._cpu_s()
        for _ in range(self._at_once):
            link: _Link[T] = _Link()
            try:
                link.item = item = next(self._items)
                link.total_bytes = self._last.total_bytes + self._size_of(item)
            except StopIteration:
                link.has_ended = True
            except Exception as error:  # noqa: BLE001  raised to each follower
                link.has_ended = True
                link.failure = error

            # Followers read `next` without a lock, so link the node only after it is complete.
            before = self._last
            self._last = link
            before.next = link
            if link.has_ended or self._is_out_of_bytes():
                break
        self.spent_s += self._cpu_s() - began_s
