"""ps-admin in this process, or in one of its own that says what it imported."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import TYPE_CHECKING, Any

from typer.testing import CliRunner

from tests.cluster.admin.job import DEADLINE_S
from trilith.cli.admin.app import app

if TYPE_CHECKING:
    from typer.testing import Result


_HEAVY = ("numba", "numpy", "pyarrow", "ray", "fsspec", "pandas")
_PRINT_IMPORTS = f"""
import json, sys
from trilith.cli.admin import main
try:
    main()
finally:
    print(json.dumps([name for name in {_HEAVY} if name in sys.modules]), file=sys.stderr)
"""


def heavy_imports(*arguments: str, **env: str) -> object:
    """Run one command that succeeds, and says nothing on standard error but that it takes a while: what it imported that takes long."""
    command = [sys.executable, "-c", _PRINT_IMPORTS, *arguments]
    done = subprocess.run(
        command, env={**os.environ, **env}, capture_output=True, timeout=DEADLINE_S, check=False
    )
    assert done.returncode == 0, done.stderr
    *progress, imported = done.stderr.decode().splitlines()
    assert all(" … " in line for line in progress), progress
    return json.loads(imported)


def run(*arguments: object, says: str | None = None, **env: str) -> Result:
    """Run one command. says: what a person types; env: variables set for it."""
    return CliRunner(env=env).invoke(app, [*map(str, arguments)], input=says)


def as_json(value: Any) -> Any:
    """A value after a round trip through JSON."""
    return json.loads(json.dumps(value))
