"""Delay Ctrl-C and similar signals until a point at which an exception is safe."""

from __future__ import annotations

import signal
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# The signals whose handlers commonly raise: for Ctrl-C, a shutdown or a timeout.
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGALRM)


@contextmanager
def deferred_interrupts() -> Iterator[Callable[[], None]]:
    """Run signal handlers only in the yielded function and after the block. A second Ctrl-C is not delayed."""
    handlers: dict[int, Any] = {}
    pending: dict[int, Any] = {}

    def deliver_pending() -> None:
        while pending:
            number, frame = pending.popitem()
            handlers[number](number, frame)

    def defer(number: int, frame: Any) -> None:
        if number == signal.SIGINT and number in pending:
            deliver_pending()
        else:
            pending[number] = frame

    try:
        if threading.current_thread() is threading.main_thread():  # no other thread gets signals
            for number in _SIGNALS:
                handler = signal.getsignal(number)
                if callable(handler):
                    handlers[number] = handler
                    signal.signal(number, defer)
        yield deliver_pending
    finally:
        for replaced, handler in handlers.items():
            if signal.getsignal(replaced) is defer:
                signal.signal(replaced, handler)
        deliver_pending()
