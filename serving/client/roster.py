"""The roster: the servers that a client may ask, which may change while it runs."""

from __future__ import annotations

import logging
import threading
from itertools import count
from typing import TYPE_CHECKING

from trilith.serving.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from trilith.serving.client.upstream import Upstream

logger = logging.getLogger(__name__)


class Roster:
    """Gives out servers in turn, the good ones first. Thread-safe.

    targets: host:port, one or more, in a string with commas between them; or a function that returns them, which the roster's own thread
    calls every refresh_s and on refresh(). connect: makes the Upstream of a target. Raises
    ConfigError for an empty list of targets.
    """

    def __init__(
        self,
        targets: str | Sequence[str] | Callable[[], Sequence[str]],
        connect: Callable[[str], Upstream],
        refresh_s: float,
    ) -> None:
        self._connect = connect
        self._refresh_s = refresh_s
        self._turn = count()
        self._changed = threading.Condition()
        self._asked = 0
        self._answered = 0
        self._closed = False
        self._servers: tuple[Upstream, ...] = ()
        self._source: Callable[[], Sequence[str]] | None = None
        self.fault: str | None = None
        if callable(targets):
            self._source = targets
            threading.Thread(target=self._run, name="predict-targets", daemon=True).start()
            return
        listed = targets.split(",") if isinstance(targets, str) else targets
        fixed = tuple(target.strip() for target in listed if target.strip())
        if not fixed:
            raise ConfigError("no targets; give the host:port of at least one server")
        self._install(fixed)

    def in_turn(self) -> Iterator[Upstream]:
        """Every server once: the good ones first, each call from another start, then the others."""
        servers, turn = self._servers, next(self._turn)
        good = [server for server in servers if server.is_good()]
        yield from _rotated(good, turn)
        if len(good) < len(servers):
            yield from _rotated([server for server in servers if server not in good], turn)

    def __len__(self) -> int:
        return len(self._servers)

    @property
    def is_outdated(self) -> bool:
        """Whether there may be others than these, since nobody told lately."""
        return self.fault is not None and len(self._servers) > 0

    def refresh(self, timeout_s: float) -> None:
        """Ask for the targets now, and wait for the answer up to timeout_s."""
        if self._source is None:
            return
        with self._changed:
            # An answer that is already under way may be outdated.
            wanted = self._asked + 1
            self._asked = wanted
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._answered >= wanted or self._closed, timeout_s)

    def close(self) -> None:
        """Close all connections; calls under way fail."""
        with self._changed:
            self._closed = True
            servers, self._servers = self._servers, ()
            self._changed.notify_all()
        for server in servers:
            server.close()

    def _run(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                asked = self._asked
            self._ask()
            with self._changed:
                self._answered = asked
                self._changed.notify_all()
                self._changed.wait_for(
                    lambda: self._closed or self._asked > self._answered, self._refresh_s
                )

    def _ask(self) -> None:
        assert self._source is not None  # noqa: S101  # the thread runs only with a source
        try:
            targets = tuple(self._source())
        except Exception as error:  # noqa: BLE001  # the caller's code; the known servers stay
            if self.fault is None:
                logger.warning("cannot get the list of servers; will retry: %s", error)
            self.fault = f"{type(error).__name__}: {error}"
            return
        self.fault = None
        # An empty list more likely means a job that restarts than one that is no longer served.
        if targets:
            self._install(targets)

    def _install(self, targets: Sequence[str]) -> None:
        with self._changed:
            if self._closed:
                return
            known = {server.target: server for server in self._servers}
            if set(known) == set(targets):
                return
            wanted = tuple(dict.fromkeys(targets))
            self._servers = tuple(known.get(t) or self._connect(t) for t in wanted)
        for target, server in known.items():
            if target not in wanted:
                server.retire()


def _rotated(servers: Sequence[Upstream], turn: int) -> Iterator[Upstream]:
    for i in range(len(servers)):
        yield servers[(turn + i) % len(servers)]
