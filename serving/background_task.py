"""Keep work that may be slow off the threads that pass on heartbeats, withdrawals and model versions."""

import logging
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger(__name__)

# Most work ends within this time, so the caller's next report already confirms it.
_WAIT_S = 0.1


class BackgroundTask:
    """Runs one call at a time in a thread. Of the calls that arrive meanwhile, only the last runs. Thread-safe."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        # The call that is running or will run next, or None if no thread is running. Calls are compared by identity.
        self._latest: Callable[[], None] | None = None

    def submit(self, call: Callable[[], None]) -> None:
        """Run `call`, which must be a new object. Wait briefly for it, unless an earlier call is running."""
        with self._lock:
            is_running = self._latest is not None
            self._latest = call
        if not is_running:
            thread = threading.Thread(target=self._run, args=(call,), name=self._name, daemon=True)
            thread.start()
            thread.join(_WAIT_S)

    def _run(self, call: Callable[[], None] | None) -> None:
        while call is not None:
            try:
                call()
            except Exception:
                logger.exception("the replica cannot update its %s", self._name)
            with self._lock:
                if self._latest is call:  # no newer call has arrived
                    self._latest = None
                call = self._latest
