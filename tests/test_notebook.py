"""Run examples/quickstart.ipynb, and compare what it prints with its committed outputs."""

from __future__ import annotations

from copy import deepcopy

import nbformat
import pytest
from jupyter_client.manager import AsyncKernelManager
from nbclient import NotebookClient

from tests.test_docs import ROOT, assert_same_output

pytestmark = pytest.mark.system


def printed(cell, stream):
    return "".join(output.text for output in cell.outputs if output.get("name") == stream)


def test_the_notebook_runs_and_prints_its_committed_outputs(tmp_path, monkeypatch):
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path / "ipython"))
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))  # hides the user's kernels
    shown = nbformat.read(ROOT / "examples" / "quickstart.ipynb", as_version=4)
    run = deepcopy(shown)
    kernel = AsyncKernelManager(transport="ipc", ip=str(tmp_path / "k"))
    NotebookClient(run, km=kernel).execute(cwd=str(tmp_path), cleanup_kc=True)
    cells = [pair for pair in zip(run.cells, shown.cells, strict=True) if "outputs" in pair[0]]
    for ours, theirs in cells:
        assert "Warning" not in printed(ours, "stderr")
        assert_same_output(printed(ours, "stdout"), printed(theirs, "stdout"))
    rich = {
        kind: content
        for cell, _ in cells
        for output in cell.outputs
        for kind, content in output.get("data", {}).items()
    }
    assert "image/png" in rich
    assert "Better than the base-rate baseline" in rich["text/html"]
