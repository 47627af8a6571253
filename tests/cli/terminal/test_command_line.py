"""The command line that other users of the machine see has no secrets."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from trilith.cli.terminal.standard_streams import mask_secrets

ROOT = Path(__file__).parents[3]
_SHOW = """
import sys
from pathlib import Path
from trilith.cli.terminal.standard_streams import run_command
run_command(lambda: print(Path("/proc/self/cmdline").read_bytes().replace(b"\\0", b" ").decode()))
"""


def test_tokens_and_credentials_are_hidden() -> None:
    secret = ["--token", "hunter2", "--token=hunter2", "-t", "s3://a:hunter2@b/c"]
    secret += ["--store=https://h/x?sig=hunter2"]
    assert mask_secrets(["ps-admin", "status", *secret]) == [
        *("ps-admin", "status", "--token", "***", "--token=***", "-t", "s3://***@b/c"),
        "--store=https://h/x?sig=***",
    ]
    plain = ["trilith", "train", "job.yaml", "--store", "runs/a=b", "--quiet"]
    assert mask_secrets(plain) == plain


@pytest.mark.system
def test_process_command_line_hides_credentials() -> None:
    command = [sys.executable, "-c", _SHOW, "train", "--store", "s3://AKIA:hunter2@bucket/x"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert "train --store s3://***@bucket/x" in shown
    assert "hunter2" not in shown
