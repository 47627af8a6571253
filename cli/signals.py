"""Signals as a request to stop, also while the main thread is in a kernel."""

from __future__ import annotations

import logging
import os
import signal
import socket
import threading
from typing import TYPE_CHECKING, Self

from trilith.base.watched_files import read_all_again

if TYPE_CHECKING:
    from types import FrameType

logger = logging.getLogger(__name__)

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class StopOnSignal:
    """Sets stop at the first SIGINT, SIGTERM or SIGHUP, ends the process at the second.

    The interpreter writes signals to a socket, and a thread reads them from it. No handler takes a
    lock, so a signal may come while the main thread waits for stop or runs a kernel. A context manager;
    enter it in the main thread.
    """

    def __init__(self, *, reloads: bool = False) -> None:
        """reloads: for servers. SIGHUP has tokens and certificates read again, unless it says that the terminal is gone."""
        self._reloads = reloads
        self._had_terminal = _has_terminal()
        self.stop = threading.Event()
        self.signal: signal.Signals | None = None
        self._reader, self._writer = socket.socketpair()
        self._writer.setblocking(False)
        self._thread = threading.Thread(target=self._listen, name="signals", daemon=True)
        self._before: dict[signal.Signals, signal._HANDLER] = {}
        self._fd_before = -1

    @property
    def cause(self) -> str:
        """The signal as a person calls it; empty if none came."""
        if self.signal is None:
            return ""
        return "Ctrl-C" if self.signal == signal.SIGINT else self.signal.name

    def notice_s(self, usual_s: float) -> float:
        """How long servers go on answering: whoever presses Ctrl-C does not wait."""
        return usual_s if self.signal == signal.SIGTERM else 0.0

    @property
    def exit_code(self) -> int:
        """0, or 128 + the number of the signal, as in shells."""
        return 0 if self.signal is None else 128 + self.signal

    def __enter__(self) -> Self:
        self._thread.start()
        self._fd_before = signal.set_wakeup_fd(self._writer.fileno())
        for number in _SIGNALS:
            # nohup ignores the end of the terminal on purpose; a shell's & ignores SIGINT without one.
            if number == signal.SIGHUP and signal.getsignal(number) == signal.SIG_IGN:
                continue
            self._before[number] = signal.signal(number, _nothing)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._fd_before)
        self._writer.close()
        self._thread.join()
        self._reader.close()

    def _listen(self) -> None:
        while received := self._reader.recv(16):
            for number in received:
                if number not in _SIGNALS:
                    continue
                if number == signal.SIGHUP and self._is_reload():
                    read_all_again()
                    logger.warning(
                        "SIGHUP: tokens and certificates are read again, and nothing else"
                    )
                    continue
                if self.stop.is_set():
                    os._exit(128 + number)
                self.signal = signal.Signals(number)
                self.stop.set()

    def _is_reload(self) -> bool:
        return self._reloads and (not self._had_terminal or _has_terminal())


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _nothing(number: int, frame: FrameType | None) -> None:
    """A handler, since the interpreter writes only signals that have one to the socket."""
    del number, frame
