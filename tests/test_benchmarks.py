"""The runner of `make bench`: a benchmark that fails or hangs is told of, and leaves no process behind."""

from __future__ import annotations

import importlib.util
import sys
from typing import TYPE_CHECKING

import psutil
import pytest

from benchmarks.__main__ import NAMES, run
from tests.conditions import until

if TYPE_CHECKING:
    from pathlib import Path


def test_every_benchmark_that_it_names_is_there() -> None:
    assert all(importlib.util.find_spec(f"benchmarks.{name}") for name in NAMES)


@pytest.mark.system
def test_it_says_how_a_benchmark_ended() -> None:
    assert run(["true"], 60.0) is None
    assert run([sys.executable, "-c", "raise SystemExit(3)"], 60.0) == "exited with code 3"


@pytest.mark.system
def test_one_that_hangs_is_ended_with_its_servers(tmp_path: Path) -> None:
    script = f"trap '' INT; sleep 600 & echo $! > {tmp_path}/pid; wait"
    assert "did not finish within 1 s" in str(run(["sh", "-c", script], 1.0, grace_s=0.1))
    pid = int((tmp_path / "pid").read_text())

    def has_ended() -> bool:
        try:
            return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
        except psutil.NoSuchProcess:
            return True

    until(has_ended, "the end of its child")
