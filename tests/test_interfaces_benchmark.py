"""benchmarks.interfaces reaches each operation through all of its interfaces."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from benchmarks.other_tree import ROOT


@pytest.mark.system
@pytest.mark.slow
def test_every_interface_is_timed(tmp_path) -> None:
    pytest.importorskip("torch")
    results = tmp_path / "interfaces.json"
    command = [sys.executable, "-m", "benchmarks.interfaces", "--quick", "--json", results]
    subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)

    interfaces = {name.split("_")[-2] for name in json.loads(results.read_text())}
    assert interfaces == {"command", "python", "grpc", "http"}
