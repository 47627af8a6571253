"""Write a user's Python files for a test. The names of their modules start with "team"."""

from __future__ import annotations

import sys
from textwrap import dedent
from typing import TYPE_CHECKING

import pytest

from trilith.base.job_code import pinning

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path


def write_files(folder: Path, texts: Mapping[str, str]) -> None:
    for name, text in texts.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(dedent(text))


@pytest.fixture(autouse=True)
def own_modules(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start the test without pinned code, and unload its modules afterward."""
    monkeypatch.setattr(pinning, "_pins", {})
    yield
    for name in [name for name in sys.modules if name.startswith("team")]:
        del sys.modules[name]
