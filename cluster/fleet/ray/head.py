"""Monitor the Ray head node. In a long outage, exit with a clear message before Ray kills this process."""

from __future__ import annotations

import os
import socket
import sys
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from trilith.base.terminal_text import unescaped

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock

_POLL_S = 2.0
_DIAL_S = 2.0
_NOTIFY_S = 5.0
# How long Ray's processes wait for the head. cluster/ray.env raises it.
_RECONNECT_VARIABLE = "RAY_gcs_rpc_server_reconnect_timeout_s"
_RECONNECT_DEFAULT_S = 60
# The command exits after this fraction of that time, before Ray kills it.
_WAITED_SHARE = 0.75
# The exit code of a failed run (cli.exit_codes).
_FAILED_EXIT_CODE = 1
_SHOW_CURSOR = "\x1b[?25h"


def _exit_process() -> None:
    """Exit at once and without cleanup, because calls that are pending in Ray cannot be waited for."""
    if sys.stderr.isatty():
        unescaped(sys.stderr).write(_SHOW_CURSOR)
    sys.stderr.flush()
    os._exit(_FAILED_EXIT_CODE)


@contextmanager
def monitor_head_node(
    address: str,
    notify: Callable[[str], None],
    clock: Clock,
    *,
    end: Callable[[], None] = _exit_process,
    poll_s: float = _POLL_S,
    notify_s: float = _NOTIFY_S,
    lost_s: float | None = None,
) -> Iterator[None]:
    """Check in the background that the Ray head node accepts connections.

    `notify` is called when an outage has lasted `notify_s` seconds, and when it ends. `end` is called to exit
    the process after `lost_s` seconds, which by default is shortly before Ray's own timeout.
    """
    limit_s = _WAITED_SHARE * _reconnect_timeout_s() if lost_s is None else lost_s
    stop = threading.Event()

    def watch() -> None:
        last_response_s = clock.monotonic_s()
        is_reported = False
        while not stop.wait(poll_s):
            now_s = clock.monotonic_s()
            if _accepts_connections(address):
                last_response_s = now_s
                if is_reported:
                    is_reported = False
                    notify(f"the head of the cluster at {address} is responding again")
                continue

            if now_s - last_response_s >= limit_s:
                notify(
                    f"the head of the cluster at {address} has not responded for {limit_s:g} s, so this "
                    f"command exits. Replicas keep serving for as long as {_RECONNECT_VARIABLE} allows on their "
                    "machines. Start the head, and run the same command again"
                )
                end()
                return
            if now_s - last_response_s >= notify_s and not is_reported:
                is_reported = True
                notify(f"the head of the cluster at {address} does not respond")

    thread = threading.Thread(target=watch, name="head", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(_DIAL_S + poll_s)


def _reconnect_timeout_s() -> int:
    setting = os.environ.get(_RECONNECT_VARIABLE, "")
    return int(setting) if setting.isdecimal() else _RECONNECT_DEFAULT_S


def _accepts_connections(address: str) -> bool:
    host, _, port = address.rpartition(":")
    with suppress(OSError), socket.create_connection((host.strip("[]"), int(port)), _DIAL_S):
        return True
    return False
