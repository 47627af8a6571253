"""The process of a shard, whose calls come each in another thread."""

from __future__ import annotations

import subprocess
import sys
from typing import TYPE_CHECKING

import pytest

from tests.ps.mallinfo import HAS_MALLINFO

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.system
@pytest.mark.skipif(not HAS_MALLINFO, reason="needs glibc 2.33 or later")
def test_freed_memory_does_not_grow_with_the_threads_that_seal_and_save(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.ps.actor_memory", str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    kept_bytes = [int(line) for line in done.stdout.split()]
    assert kept_bytes[-1] < 2 * kept_bytes[0], kept_bytes
