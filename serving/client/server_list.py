"""The changing list of servers that a client can send requests to."""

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


class ServerList:
    """A thread-safe round-robin list of servers that prefers healthy ones.

    targets: One or more host:port addresses (a list or comma-separated), or a function that returns them,
        which a background thread calls every refresh_s and on refresh().
    connect: Creates a target's Upstream.

    The constructor raises ConfigError if a fixed list of targets is empty.
    """

    def __init__(
        self,
        targets: str | Sequence[str] | Callable[[], Sequence[str]],
        connect: Callable[[str], Upstream],
        refresh_s: float,
    ) -> None:
        self._connect = connect
        self._refresh_s = refresh_s
        self._rotation_counter = count()
        self._changed = threading.Condition()
        # refresh() takes the next number, and waits until a fetch that began after that has finished.
        self._refreshes_requested = 0
        self._refreshes_done = 0
        self._closed = False
        # The tuple is replaced as a whole under `_changed`, so readers need no lock.
        self._servers: tuple[Upstream, ...] = ()
        self._source: Callable[[], Sequence[str]] | None = None
        # The error of the last call of `_source`, or None if that succeeded.
        self.fault: str | None = None

        if callable(targets):
            self._source = targets
            threading.Thread(target=self._refresh_loop, name="predict-targets", daemon=True).start()
            return

        listed = targets.split(",") if isinstance(targets, str) else targets
        fixed = tuple(target.strip() for target in listed if target.strip())
        if not fixed:
            raise ConfigError("no servers were given; specify the host:port of at least one server")
        self._set_targets(fixed)

    def round_robin(self) -> Iterator[Upstream]:
        """Yield every server once, healthy ones first, rotating the starting point on each call."""
        servers = self._servers
        turn = next(self._rotation_counter)
        healthy = [server for server in servers if server.is_healthy()]
        yield from _round_robin(healthy, turn)
        if len(healthy) < len(servers):
            yield from _round_robin([server for server in servers if server not in healthy], turn)

    def __len__(self) -> int:
        return len(self._servers)

    @property
    def is_outdated(self) -> bool:
        """Whether the list may be stale because the last refresh failed."""
        return self.fault is not None and len(self._servers) > 0

    def refresh(self, timeout_s: float) -> None:
        """Refresh the list of targets now, waiting up to timeout_s."""
        if self._source is None:
            return
        with self._changed:
            # A refresh that is already in flight may be outdated.
            wanted = self._refreshes_requested + 1
            self._refreshes_requested = wanted
            self._changed.notify_all()
            self._changed.wait_for(
                lambda: self._refreshes_done >= wanted or self._closed, timeout_s
            )

    def close(self) -> None:
        """Close all connections. Requests in flight fail."""
        with self._changed:
            self._closed = True
            servers = self._servers
            self._servers = ()
            self._changed.notify_all()
        for server in servers:
            server.close()

    def _refresh_loop(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                requested = self._refreshes_requested
            self._fetch_targets()
            with self._changed:
                self._refreshes_done = requested
                self._changed.notify_all()
                self._changed.wait_for(
                    lambda: self._closed or self._refreshes_requested > self._refreshes_done,
                    self._refresh_s,
                )

    def _fetch_targets(self) -> None:
        assert self._source is not None  # noqa: S101  # the thread runs only with a source
        try:
            targets = tuple(self._source())
        except Exception as error:  # noqa: BLE001  # the caller's code; the known servers stay
            if self.fault is None:
                logger.warning("cannot get the list of servers; will retry: %s", error)
            self.fault = f"{type(error).__name__}: {error}"
            return
        self.fault = None
        # An empty list probably means that the job is restarting, so keep the known servers.
        if targets:
            self._set_targets(targets)

    def _set_targets(self, targets: Sequence[str]) -> None:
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


def _round_robin(servers: Sequence[Upstream], turn: int) -> Iterator[Upstream]:
    for i in range(len(servers)):
        yield servers[(turn + i) % len(servers)]
