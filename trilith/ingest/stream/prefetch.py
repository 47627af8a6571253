"""A background thread that prefetches the items of an iterator."""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from enum import Enum
from typing import TYPE_CHECKING, Final, Literal, Self

from trilith.base.contexts import CloseOnExit
from trilith.base.jit.compilation import is_compiling, on_compile
from trilith.ingest.stream.closing import close_stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

logger = logging.getLogger(__name__)

# How long close() waits for the item in progress, because a source may block forever.
_CLOSE_S = 1.0


class Idle(Enum):
    """The result of next_with_timeout() if no item is ready in time."""

    IDLE = "idle"


IDLE: Final = Idle.IDLE


class Prefetcher[T](CloseOnExit):
    """An iterator that buffers up to `depth` items of another iterator, using a background thread.

    The buffer is also full once its items have `most_bytes`, as measured by `size_of`.

    An exception from the inner iterator is raised after the items before it. close(), or leaving the `with`
    block, stops the thread and closes the inner iterator. A thread that stays blocked for `close_s` is
    abandoned, and ends when its source returns.

    Only one thread, the consumer, may take items and close. The background thread, the producer, appends items to
    a deque, and the consumer removes them, both without the lock. The lock is needed only for waiting. A waiter
    sets its flag (`_is_awaited` or `_is_full`) and then checks the deque again, while the other side changes the
    deque and then checks that flag. At least one of them sees the other's change, so no wakeup is lost.
    """

    def __init__(
        self,
        items: Iterator[T],
        depth: int = 2,
        *,
        most_bytes: float = math.inf,
        size_of: Callable[[T], float] = lambda _: 0,
        close_s: float = _CLOSE_S,
    ) -> None:
        if depth < 1:
            raise ValueError(f"depth must be at least 1, not {depth}")
        self._items = items
        self._depth = depth
        # A full buffer is refilled once it has shrunk to this size.
        self._refill_size = depth // 2
        self._close_s = close_s
        self._most_bytes = most_bytes
        self._size_of = size_of
        # The total sizes of the items that the producer has added, and of those that the consumer has taken.
        self._added_bytes = 0
        self._taken_bytes = 0

        self._ready: deque[T] = deque()
        self._changed = threading.Condition()
        self._failure: BaseException | None = None
        self._finished = False  # the producer has ended, and has stored any error in `_failure`
        self._closed = False  # the consumer has called close()
        self._is_awaited = False  # the consumer is waiting for an item
        self._is_full = False  # the producer is waiting for space
        self._is_woken = False  # wake() was called since the last wait

        self._thread = threading.Thread(target=self._run, name="prefetch", daemon=True)
        self._thread.start()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        item = self._next_item(None)
        assert item is not IDLE  # noqa: S101  # there was no timeout
        return item

    def next_with_timeout(self, timeout_s: float) -> T | Literal[Idle.IDLE]:
        """Return the next item, or IDLE if it is not ready within `timeout_s`.

        Raises StopIteration after the last item, and any error of the inner iterator.
        """
        return self._next_item(timeout_s)

    def peek(self, count: int, timeout_s: float) -> tuple[list[T], bool]:
        """Wait for up to `count` items, and return them without taking them. Also return whether the wait timed out.

        Fewer items are returned if they fill the buffer's bytes.
        """
        if not count:
            return [], False
        count = min(count, self._refill_size + 1)  # the thread does not refill a fuller buffer
        with self._changed:
            self._is_awaited = True
            is_complete = self._changed.wait_for(
                lambda: len(self._ready) >= count or self._is_out_of_bytes or self._finished,
                timeout_s,
            )
            self._is_awaited = False
        return [*self._ready.copy()][:count], not is_complete

    @property
    def _is_out_of_bytes(self) -> bool:
        return self._added_bytes - self._taken_bytes >= self._most_bytes

    @property
    def _may_refill(self) -> bool:
        return len(self._ready) <= self._refill_size and not self._is_out_of_bytes

    def wake(self) -> None:
        """End the current or next wait of next_with_timeout() early. Thread-safe."""
        with self._changed:
            self._is_woken = True
            self._changed.notify_all()

    def _next_item(self, timeout_s: float | None) -> T | Literal[Idle.IDLE]:
        """Return the next item, or IDLE after `timeout_s` or a wake(). With None, wait regardless of both."""
        if not self._ready:
            with self._changed:
                self._is_awaited = True
                self._changed.wait_for(
                    lambda: (
                        self._ready
                        or self._finished
                        or self._closed
                        or (timeout_s and self._is_woken)
                    ),
                    timeout_s,
                )
                self._is_awaited = False
                self._is_woken = False

        # Read this flag first, so that the last item is already queued if it is set.
        has_ended = self._finished
        if self._closed:
            raise StopIteration
        if self._ready:
            item = self._ready.popleft()
            self._taken_bytes += int(self._size_of(item))
            if self._is_full and self._may_refill:
                self._notify()
            return item
        if not has_ended:
            return IDLE

        failure = self._failure
        self._failure = None
        if failure is not None:
            raise failure
        raise StopIteration

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify_all()

    def close(self) -> None:
        """Drop the buffered items and stop the thread, waiting `close_s` beyond any compilation."""
        with self._changed:
            self._closed = True
            self._ready.clear()
            self._changed.notify_all()
        if self._thread is not threading.current_thread() and not self._join_thread():
            logger.warning(
                "a read from the source did not return within %g s; abandoning its thread",
                self._close_s,
            )

    def _join_thread(self) -> bool:
        """Wait for the thread to end. Return False after a period of `close_s` in which no kernel was compiling."""
        while True:
            was_compiling = is_compiling()
            compiled = list[str]()
            with on_compile(compiled.append):
                self._thread.join(self._close_s)
            if not self._thread.is_alive():
                return True
            if not (was_compiling or compiled):
                return False

    def _run(self) -> None:
        failure: BaseException | None = None
        try:
            self._fill_buffer()
        except BaseException as error:  # noqa: BLE001  raised in the consumer
            failure = error
        finally:
            close_stream(self._items)
            with self._changed:
                self._failure = failure
                self._finished = True
                self._changed.notify_all()

    def _fill_buffer(self) -> None:
        for item in self._items:
            if len(self._ready) >= self._depth or self._is_out_of_bytes:
                with self._changed:
                    self._is_full = True
                    self._changed.wait_for(lambda: self._may_refill or self._closed)
                    self._is_full = False
            if self._closed:
                return
            self._ready.append(item)
            self._added_bytes += int(self._size_of(item))
            if self._is_awaited:
                self._notify()
