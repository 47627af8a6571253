"""Track when numba really compiles in this process. Loading a kernel from a cache does not count.

This module does not import numba, so commands can subscribe before their heavy imports.
"""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any
from weakref import WeakMethod

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

# The stack of the names of the functions that are being compiled, with the outermost first. numba compiles under a
# global lock, so only one thread changes it.
_in_progress: list[str] = []
_subscribers: list[Callable[[str], object]] = []
# This holds at most one display, that of set_default_display().
_default_displays: list[Callable[[], AbstractContextManager[object]]] = []
# The callbacks of after_compile().
_resumers: set[WeakMethod[Callable[[], None]]] = set()
# Each running warm-up has a list with one element per finished task, and its total. Appending is thread-safe.
_counts: dict[int, tuple[list[None], int]] = {}


@contextmanager
def track_task_progress(total: int) -> Iterator[Callable[[], None]]:
    """Report the progress of `total` tasks through `task_progress`. Yield a function that counts one as done."""
    done: list[None] = []
    _counts[id(done)] = done, total
    try:
        yield lambda: done.append(None)
    finally:
        del _counts[id(done)]


def task_progress() -> tuple[int, int] | None:
    """Return the finished and total tasks of the warm-up in progress, or None if there is none."""
    return next(((len(done), total) for done, total in _counts.copy().values()), None)


def is_compiling() -> bool:
    """Return whether any thread is compiling a kernel, or waiting for another process to compile it."""
    return bool(_in_progress)


@contextmanager
def on_compile(subscriber: Callable[[str], object]) -> Iterator[None]:
    """Call `subscriber` with a kernel's name, in the compiling thread, whenever a compilation starts."""
    _subscribers.append(subscriber)
    try:
        yield
    finally:
        _subscribers.remove(subscriber)


@contextmanager
def on_first_compile(show: Callable[[str], object]) -> Iterator[None]:
    """Call `show` with a message for the user when the first compilation starts, and never again."""
    # The first compilation empties this list, so later ones show nothing.
    unshown = ["compiling kernels, which takes about a minute the first time"]

    def show_once(_kernel: str) -> None:
        if unshown:
            show(unshown.pop())

    with on_compile(show_once):
        yield


def set_default_display(display: Callable[[], AbstractContextManager[object]]) -> None:
    """Enter `display()`, which may subscribe, around each compilation of a kernel that has no subscriber."""
    _default_displays[:] = [display]


def notify_compile_started(kernel: str) -> None:
    """Notify the subscribers of a compilation, which may run in a child process."""
    for subscriber in _subscribers.copy():
        subscriber(kernel)


def after_compile(method: Callable[[], None]) -> None:
    """Call a bound method after each compilation while its object lives, for example to reset a timeout."""
    _resumers.add(WeakMethod(method, _resumers.discard))


def subscribe_to_numba_events() -> None:
    """Subscribe to numba's compilation events. Call this once."""
    from numba.core import event

    displays = ExitStack()

    class Listener(event.Listener):
        """Reports only the outermost compilation, and not those of the functions that it calls."""

        def on_start(self, event: Any) -> None:
            fn = event.data["dispatcher"].py_func
            _in_progress.append(fn.__name__)
            if len(_in_progress) == 1:
                if not _subscribers and str(fn.__module__).startswith("trilith."):
                    for display in _default_displays:
                        displays.enter_context(display())
                notify_compile_started(_in_progress[0])

        def on_end(self, event: Any) -> None:
            del event
            if len(_in_progress) == 1:
                displays.close()
                for reference in _resumers.copy():
                    if (method := reference()) is not None:
                        method()
            del _in_progress[-1:]  # unlike pop(), this accepts an empty stack

    event.register("numba:compile", Listener())  # type: ignore[no-untyped-call]
