"""Post events to a webhook in the background."""

from __future__ import annotations

import json
import logging
import threading
import urllib.error
import urllib.request
from collections import deque
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Mapping

logger = logging.getLogger(__name__)

_TIMEOUT_S = 5.0
# Seconds between attempts. After the last attempt, the event is dropped.
_PAUSES_S = (1.0, 5.0, 25.0)
_MOST_WAITING = 100


class Webhook:
    """A queue that posts JSON events in order from a background thread.

    Only the URL's host is logged, because the path is usually a secret. An event gets four attempts of up to
    5 s. If the queue is full, the oldest events are dropped.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._host = urlsplit(url).hostname or "the webhook"
        self._condition = threading.Condition()
        self._queue: deque[bytes] = deque(maxlen=_MOST_WAITING)
        self._is_sending = False
        self._closed = threading.Event()

    def post(self, event: Mapping[str, object]) -> None:
        with self._condition:
            self._queue.append(json.dumps(event).encode())
            if self._is_sending or self._closed.is_set():
                return
            self._is_sending = True
        threading.Thread(target=self._send_queued, name="webhook", daemon=True).start()

    def close(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the queued events to be posted, and drop the rest."""
        with self._condition:
            self._condition.wait_for(lambda: not self._is_sending, timeout_s)
        self._closed.set()

    def _send_queued(self) -> None:
        while True:
            with self._condition:
                if not self._queue or self._closed.is_set():
                    self._is_sending = False
                    self._condition.notify_all()
                    return
                event = self._queue.popleft()
            self._post_with_retries(event)

    def _post_with_retries(self, event: bytes) -> None:
        for pause_s in (*_PAUSES_S, None):
            fault = _post_once(self._url, event)
            if fault is None:
                return
            if pause_s is None or self._closed.wait(pause_s):
                break
        logger.warning("could not post the guard's event to %s: %s", self._host, fault)


def _post_once(url: str, event: bytes) -> str | None:
    """Post an event once. Return the reason for a failure, or None."""
    request = urllib.request.Request(  # noqa: S310  # the job file allows http and https only
        url, event, {"Content-Type": "application/json", "User-Agent": "trilith"}
    )
    try:
        with urllib.request.urlopen(request, timeout=_TIMEOUT_S):  # noqa: S310
            return None
    except urllib.error.HTTPError as error:
        error.close()
        return f"HTTP status {error.code}"
    except (OSError, ValueError) as error:
        # The error's message may contain the URL.
        return type(error).__name__
