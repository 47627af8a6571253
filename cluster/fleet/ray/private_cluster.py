"""The one-node Ray cluster of `--cluster local`, which lasts as long as the command that starts it.

A child process hosts Ray in its own session, so Ctrl-C reaches only the command, which can still stop its job
gracefully. The host cleans up when its standard input closes, and so also after the command was killed.
"""

from __future__ import annotations

import os
import re
import secrets
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import psutil

from trilith.base.clock import SystemClock
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray import internals

if TYPE_CHECKING:
    from collections.abc import Iterator

_START_S = 180
_STOP_S = 30
# Ray's CPUs are only reservations. This many let any job that fits one machine start, scale and reshard.
_NUM_CPUS = 256
# A socket's path has at most 103 bytes, and Ray adds about 80 to that of the temporary directory.
_LONGEST_TEMP_DIR = 16
_SETTINGS = {
    "RAY_AUTH_MODE": "token",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # listen on loopback only
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
    # By default, Ray starts an idle process for each CPU.
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # See cluster/ray.env. Its short health checks help only if there are other machines.
    "RAY_worker_niceness": "0",
    "RAY_event_stats": "0",
}
_OTHER_CLUSTER_VARIABLES = (
    "RAY_ADDRESS",
    "RAY_REDIS_ADDRESS",
    "RAY_AUTH_TOKEN_PATH",
    "RAY_USE_TLS",
)
# A fatal line of Ray's C++ log, or the last line of a Python traceback.
_FATAL = re.compile(r" C \d+ \d+\] (.+)|^([\w.]*(?:Error|Exception): .+)", re.MULTILINE)


@contextmanager
def private_cluster() -> Iterator[str]:
    """Start a cluster, yield its host:port, and end it. Raises RunError if it does not start.

    This changes Ray's environment variables for good, so call it before Ray is imported.
    """
    is_short = len(tempfile.gettempdir()) <= _LONGEST_TEMP_DIR
    folder = tempfile.mkdtemp(prefix="trilith-", dir=None if is_short else "/tmp")  # noqa: S108
    for name in _OTHER_CLUSTER_VARIABLES:
        os.environ.pop(name, None)
    os.environ.update(_SETTINGS, RAY_AUTH_TOKEN=secrets.token_hex(32), RAY_TMPDIR=folder)

    with (
        Path(folder, "host.log").open("w") as log,
        subprocess.Popen(  # noqa: S603
            [sys.executable, "-P", "-m", __name__, folder],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        ) as host,
    ):
        has_failed_to_start = False
        try:
            assert host.stdout is not None  # noqa: S101
            # The host prints the address. If it fails, its exit makes the pipe ready, with nothing to read.
            ready, _, _ = select.select([host.stdout], [], [], _START_S)
            address = host.stdout.readline().strip() if ready else ""
            if not address:
                has_failed_to_start = True
                cause = _logged_cause(Path(folder)) if ready else f"it took more than {_START_S} s"
                raise RunError(
                    f"Ray did not start ({cause}); see its logs in {folder}, or run without --cluster"
                )
            yield address
        finally:
            # The host leads its session, so the session's ID is its PID.
            _clean_up(host.pid, folder, keep_logs=has_failed_to_start)


def _logged_cause(folder: Path) -> str:
    """Return why Ray failed. The host's log is read last, because it reports any crash as a timeout."""
    for name in ("gcs_server.err", "runtime_env_agent.err", "raylet.err", "host.log"):
        text = "".join(log.read_text(errors="replace") for log in folder.rglob(name))
        if errors := _FATAL.findall(text):
            return "".join(errors[-1]).strip()  # one of the pattern's two groups is empty
    return "it left no message, so it was killed or a RAY_* variable is malformed"


def _clean_up(session: int, folder: str, *, keep_logs: bool) -> None:
    """Kill the other processes of the host's session, and delete the cluster's folder unless `keep_logs`."""
    clock = SystemClock()
    deadline_s = clock.monotonic_s() + _STOP_S
    while _kill_members(session) and clock.monotonic_s() < deadline_s:
        time.sleep(0.05)
    if not keep_logs:
        shutil.rmtree(folder, ignore_errors=True)


def _kill_members(session: int) -> int:
    """Send SIGKILL to the other running processes of a session, and return their number."""
    killed = 0
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            is_member = process.pid != os.getpid() and os.getsid(process.pid) == session
            if is_member and process.status() != psutil.STATUS_ZOMBIE:
                process.kill()
                killed += 1
    return killed


def _start_ray() -> str:
    """Start Ray, and return its address once the agent that sets the actors' environments is listening."""
    import ray

    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        agent_address = reserved.getsockname()
        if sys.platform != "linux":  # only Linux lets the agent bind a reserved port
            reserved.close()

        is_preset = internals.preset_agent_ports(agent_address[1])
        internals.omit_dashboard_process()
        context = ray.init(
            "local", num_cpus=_NUM_CPUS, include_dashboard=False, log_to_driver=False
        )

        while ray.nodes()[0]["Alive"]:
            with suppress(OSError):  # the agent does not listen yet
                # If Ray did not take the preset port, the agent's address is unknown and cannot be checked.
                if is_preset():
                    socket.create_connection(agent_address).close()
                return str(context.address_info["gcs_address"])
            time.sleep(0.1)
    raise RuntimeError("the raylet or its agent has exited")


def _host_cluster(folder: str) -> None:
    """Run Ray, and print its address. Clean up and exit when standard input closes."""
    # Ray and its processes must not write to the pipe that carries the address. Keep a private copy of standard
    # output (1), and then redirect it to standard error (2), which is the log.
    pipe = os.dup(1)
    address = None
    os.dup2(2, 1)
    try:
        address = _start_ray()
        os.write(pipe, f"{address}\n".encode())
        sys.stdin.read()
    except Exception:  # noqa: BLE001  # the command reads it from the log
        traceback.print_exc()
    finally:
        _clean_up(os.getpid(), folder, keep_logs=address is None)
    os._exit(0)  # Ray's exit handler would wait for the killed head


if __name__ == "__main__":
    _host_cluster(sys.argv[1])
