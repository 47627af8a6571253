"""The background thread that keeps a recommender's catalog up to date.

Each round scans the replica, catches up with new and changed items, and works on the search index. Last, it advances
the *sweep*, a cyclic refresh of all items. A model's item tower *drifts* if the sweep changes its vectors by much.
"""

from __future__ import annotations

import logging
import math
import threading
import weakref
from collections import deque
from typing import TYPE_CHECKING

from trilith.serving.errors import NotReadyError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.recommend.serving.keeper import CatalogKeeper

logger = logging.getLogger(__name__)

# The pause between maintenance rounds.
_PAUSE_S = 0.05
# The time budget of each phase of a round. The sweep usually takes at most a tenth of a core.
_CATCH_UP_S = 0.25
_REBUILD_S = 0.1
_SWEEP_S = 0.005
# The replica is scanned once per model version, and at least this often.
_SCAN_S = 0.5
# A sweep only follows the drift of shared weights, so it is spread over this time. Changed items do not wait.
_PASS_S = 5.0
# The pause after a failed round. close() also waits this long for the thread.
_AFTER_FAILURE_S = 5.0


class KeeperThread:
    """Runs a catalog keeper from start() until it is closed or freed. Thread-safe."""

    def __init__(self, keeper: CatalogKeeper, clock: Clock) -> None:
        self.keeper = keeper
        self._clock = clock
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self.loaded = threading.Event()
        self._closed = threading.Event()
        # The thread sets each of these events after a complete refresh that began after the event was added.
        self._waiters: deque[threading.Event] = deque()
        weakref.finalize(self, self._closed.set)

    def start(self) -> None:
        """Start the catalog thread. Idempotent."""
        with self._lock:
            if self._thread is None:
                # The thread must not refer to this object, or it would never be freed.
                arguments = self.keeper, self._clock, self.loaded, self._closed, self._waiters
                self._thread = threading.Thread(
                    target=_run_keeper, args=arguments, name="catalog", daemon=True
                )
                self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread is not None:
            self._thread.join(_AFTER_FAILURE_S)

    def wait_loaded(self, timeout_s: float) -> None:
        """Wait until the catalog has loaded all items. Raises NotReadyError on timeout."""
        if self.keeper.replica.ready:
            self.start()
        if not self.loaded.wait(timeout_s):
            raise NotReadyError(
                f"this server is still loading its items ({len(self.keeper.catalog):,} so far); try "
                "again shortly"
            )

    def wait_current(self, timeout_s: float) -> bool:
        """Wait until all items reflect the model version that the replica has now. Return False on timeout."""
        # A catalog that loads later reads a newer version, and a closed one serves no request.
        if self._thread is None or self._closed.is_set():
            return True
        refreshed = threading.Event()
        self._waiters.append(refreshed)
        return refreshed.wait(timeout_s)


def _run_keeper(
    keeper: CatalogKeeper,
    clock: Clock,
    loaded: threading.Event,
    closed: threading.Event,
    waiters: deque[threading.Event],
) -> None:
    def repeat_until_done(step: Callable[[], bool], longest_s: float) -> bool:
        """Call `step` until it returns False or `longest_s` passes. Return whether work remains."""
        until_s = clock.monotonic_s() + longest_s
        while not closed.is_set() and step():
            if clock.monotonic_s() > until_s:
                return True
        return False

    def refresh_for_waiters() -> None:
        waiter_count = len(waiters)
        keeper.scan_changes()
        repeat_until_done(keeper.catch_up, math.inf)
        repeat_until_done(keeper.refresh_next_chunk, math.inf)
        for _ in range(waiter_count):
            waiters.popleft().set()

    pause_s = 0.0
    scanned_s = clock.monotonic_s()
    scanned_version = None
    while not closed.wait(pause_s):
        try:
            if waiters:
                refresh_for_waiters()

            version = keeper.replica.version()
            now_s = clock.monotonic_s()
            if version is not scanned_version or now_s >= scanned_s + _SCAN_S:
                keeper.scan_changes(sweep_share=(now_s - scanned_s) / _PASS_S)
                scanned_version = version
                scanned_s = now_s

            is_behind = repeat_until_done(keeper.catch_up, _CATCH_UP_S)
            if keeper.has_all_items:
                loaded.set()
                repeat_until_done(keeper.rebuild_index_step, _REBUILD_S)
                # While a tower drifts, the sweep gets as long as the rest of the round.
                round_s = min(clock.monotonic_s() - now_s + _PAUSE_S, _CATCH_UP_S)
                sweep_s = round_s if keeper.is_drifting else _SWEEP_S
                repeat_until_done(keeper.refresh_next_chunk, sweep_s)
            pause_s = 0.0 if is_behind else _PAUSE_S
        except Exception:
            logger.exception("cannot update the item catalog; reloading it")
            keeper.request_rescan()
            scanned_version = None
            pause_s = _AFTER_FAILURE_S
