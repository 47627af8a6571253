"""A program that was written for a release still runs."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from tests.ports import free_port
from tests.released import program

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.system
def test_program_written_for_the_release_still_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    serve, events, admin = (f"127.0.0.1:{free_port()}" for _ in range(3))
    assert program.close_the_loop(serve, events, admin) == 2
    sold = [{"price": n % 20, "category": "lamp", "click": int(n % 20 > 9)} for n in range(900)]
    examples, log_loss = program.learn(sold)
    assert examples == 900
    assert log_loss is not None
    assert log_loss < 0.3
