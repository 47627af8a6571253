"""The checks that run as Ray tasks on the cluster's machines.

describe_node() is pickled by value, because the machine may lack this version of trilith. It therefore imports
inside its body and returns plain values.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any


def describe_node(store: str, marker: str) -> dict[str, Any]:
    """Describe this machine's Python, code, and view of the store at the given URL.

    `trilith_fault` and `store_fault` are error messages, or None if the code loads and the store has the marker.
    """
    import platform
    import socket

    description: dict[str, Any] = {
        "python": platform.python_version(),
        "host": socket.gethostname(),
        "fingerprint": None,
        "trilith_fault": None,
        "store_fault": None,
    }

    def format_error(error: BaseException) -> str:
        return f"{type(error).__name__}: {error}".partition("\n")[0]

    try:
        from trilith.base.fingerprint import code_fingerprint

        description["fingerprint"] = code_fingerprint()
    except Exception as error:  # noqa: BLE001  # any error makes this machine unfit
        description["trilith_fault"] = format_error(error)
        return description

    try:
        from trilith.ps.store.opening import open_location
        from trilith.ps.store.records.identity import MARKER_DEADLINE_S, marker_fault

        location = open_location(store, deadline_s=MARKER_DEADLINE_S)
        description["store_fault"] = marker_fault(location, marker)
    except Exception as error:  # noqa: BLE001
        description["store_fault"] = format_error(error)
    return description


def is_fixed_size_cluster(port: str, processes: Path = Path("/proc")) -> bool:
    """Return whether the autoscaler of the head on this machine and port has no provider of new machines.

    Ray publishes its autoscaler's configuration only on that process's command line. An autoscaler that runs
    elsewhere, as KubeRay's does, is assumed to have a provider.
    """
    import yaml

    for file in processes.glob("[0-9]*/cmdline"):
        with suppress(OSError):  # the process has exited
            arguments = file.read_text(errors="replace").split("\0")
            is_autoscaler = any(
                Path(argument).match("ray/autoscaler/*/monitor.py") for argument in arguments
            )
            options = {}
            for argument in arguments:
                name, _, value = argument.partition("=")
                options[name] = value
            if not is_autoscaler or not options.get("--gcs-address", "").endswith(f":{port}"):
                continue

            config_path = options.get("--autoscaling-config")
            text = Path(config_path).expanduser().read_text() if config_path else ""
            config = yaml.safe_load(text) or {}
            provider = config.get("provider")
            # A provider with worker_ips has a fixed list of machines.
            return not provider or "worker_ips" in provider
    return False
