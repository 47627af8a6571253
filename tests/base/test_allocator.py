"""What a process that keeps freed memory gives back all the same."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.ps.mallinfo import HAS_MALLINFO


@pytest.mark.system
@pytest.mark.skipif(not HAS_MALLINFO, reason="needs glibc 2.33 or later")
def test_trim_releases_the_heap_and_later_freed_memory_is_retained() -> None:
    command = [sys.executable, "-m", "tests.ps.net.heap_memory"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    kept, trimmed, again = (int(line) for line in done.stdout.split())
    assert trimmed < kept / 4
    assert again > kept * 3 / 4
