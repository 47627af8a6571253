"""What a test of the recipes cannot do without."""

from __future__ import annotations

import os
import shutil

import pytest


def require_programs(*programs: str, root: bool = False) -> None:
    """Skip where one is not installed. root: it makes namespaces."""
    if missing := [name for name in programs if shutil.which(name) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    if root and os.geteuid() != 0:
        pytest.skip("only root makes namespaces")
