"""Turn signals into a stop request, even while the main thread is running a kernel."""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from trilith.base.clock import SystemClock
from trilith.base.watched_files import force_reload_all

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class StopDeadline:
    """A limit on how long a command may take to stop after a signal.

    timeout_s: The time without progress after which the process exits.
    exit: Ends the process. It is called in a background thread.
    is_busy: Returns whether the command is making progress with work that is worth waiting for.
    """

    timeout_s: float
    exit: Callable[[], object]
    is_busy: Callable[[], bool] = lambda: False


class StopOnSignal:
    """Sets `stop` on the first SIGINT, SIGTERM or SIGHUP, and exits the process on the second.

    Enter this context manager in the main thread. A background thread reads signals from the wakeup socket
    and no handler takes a lock, so signals work while the main thread waits or runs a kernel.

    The command may set `deadline` at any time, also after the signal, for steps that cannot check `stop`.
    """

    def __init__(self, *, reloads: bool = False) -> None:
        """With `reloads`, SIGHUP reloads tokens and certificates, unless the terminal was closed."""
        self._reloads = reloads
        self._had_terminal = _has_terminal()
        self.stop = threading.Event()
        self.signal: signal.Signals | None = None
        self.deadline: StopDeadline | None = None
        self._has_left = threading.Event()
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._thread = threading.Thread(target=self._handle_signals, name="signals", daemon=True)
        self._previous_handlers: dict[signal.Signals, signal._HANDLER] = {}
        self._previous_wakeup_fd = -1

    @property
    def signal_name(self) -> str:
        """The name of the received signal, such as "Ctrl-C", or "" if there was none."""
        if self.signal is None:
            return ""
        return "Ctrl-C" if self.signal == signal.SIGINT else self.signal.name

    def shutdown_delay_s(self, usual_s: float) -> float:
        """Return how long servers keep serving before shutdown: `usual_s` after SIGTERM, else 0."""
        return usual_s if self.signal == signal.SIGTERM else 0.0

    @property
    def exit_code(self) -> int:
        """The exit code: 0, or 128 plus the signal number, as in shells."""
        return 0 if self.signal is None else 128 + self.signal

    def __enter__(self) -> Self:
        self._thread.start()
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._writer.fileno())
        for number in _SIGNALS:
            # Respect nohup, which ignores SIGHUP on purpose. A shell's & ignores SIGINT only incidentally.
            if number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN:
                continue
            # Python writes a signal to the wakeup socket only if the signal has a handler.
            self._previous_handlers[number] = signal.signal(number, lambda *_: None)
        return self

    def __exit__(self, *_: object) -> None:
        self._has_left.set()
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        self._writer.close()
        self._thread.join()
        self._reader.close()

    def _handle_signals(self) -> None:
        # Each byte is the number of one signal. The loop ends when __exit__() closes the writer.
        while received := self._reader.recv(16):
            for number in received:
                if number not in _SIGNALS:
                    continue
                if number == signal.SIGHUP and self._sighup_means_reload():
                    force_reload_all()
                    logger.warning(
                        "SIGHUP: reloaded tokens and certificates; other settings are unchanged"
                    )
                    continue
                if self.stop.is_set():
                    os._exit(128 + number)
                self.signal = signal.Signals(number)
                self.stop.set()
                threading.Thread(
                    target=self._enforce_deadline, name="deadline", daemon=True
                ).start()

    def _enforce_deadline(self) -> None:
        """End the process once its deadline has passed. A new deadline or progress restarts the time."""
        clock = SystemClock()
        deadline = self.deadline
        since_s = clock.monotonic_s()
        while not self._has_left.wait(_POLL_S):
            if deadline is None or deadline is not self.deadline or deadline.is_busy():
                deadline = self.deadline
                since_s = clock.monotonic_s()
            elif clock.monotonic_s() - since_s >= deadline.timeout_s:
                deadline.exit()
                return

    def _sighup_means_reload(self) -> bool:
        """Return whether SIGHUP requests a reload. If the terminal has gone, it is a real hangup instead."""
        if not self._reloads:
            return False
        has_lost_terminal = self._had_terminal and not _has_terminal()
        return not has_lost_terminal


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY))
    except OSError:
        return False
    return True
