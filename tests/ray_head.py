"""A head of Ray that asks nobody where it is, for tests and benchmarks."""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING
from unittest import mock

from tests.ports import refusing

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def quiet_head() -> Iterator[None]:
    """Start a head within. One that finds no such file in its home asks the metadata services of three clouds, also without usage
    statistics.
    """
    home = tempfile.mkdtemp(prefix="trilith-head-")
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
    # Other machines and drivers look for the head's token in the real home.
    tokens = Path.home() / ".ray"
    tokens.mkdir(exist_ok=True)
    Path(home, ".ray").symlink_to(tokens)
    # Ray tells its makers of every cluster, also that one does not want it to. Here that finds nobody.
    usage = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_USAGE_STATS_REPORT_URL": f"http://{refusing()}"}
    with mock.patch.dict(os.environ, usage, HOME=home):
        yield
