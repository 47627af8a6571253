"""A temporary home directory, so that tests and benchmarks neither depend on the user's nor write into it."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from pathlib import Path

from tests.ports import refusing_address


def use_temporary_home() -> None:
    """Give this process and its children a new home directory, which is deleted at exit.

    Ray creates its authentication token there. A Ray head that is started afterwards contacts nothing outside this machine.
    """
    home, owner = tempfile.mkdtemp(prefix="trilith-home-"), os.getpid()
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(home, ignore_errors=True))
    for name in list(os.environ):
        if name.startswith(("XDG_", "RAY_AUTH_")) and not name.endswith("_DIRS"):
            del os.environ[name]
    os.environ.pop("RAY_ADDRESS", None)
    os.environ["HOME"] = home
    # Without this file, a head queries the metadata services of three clouds, even if usage statistics are off.
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
    # Ray also reports that the statistics are off. Send that report to a closed local port.
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    os.environ["RAY_USAGE_STATS_REPORT_URL"] = f"http://{refusing_address()}"
