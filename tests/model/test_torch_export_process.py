"""The subprocess that exports a PyTorch module to ONNX, which can run for minutes."""

import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.conditions import until
from tests.processes import wait_until_gone
from trilith.model.models import torch_onnx

pytestmark = pytest.mark.system
# The exporter runs the code in __reduce__ when it loads the spec, and then outlasts the wait of the test.
KILLED_SERVER = """
from trilith.model.models.torch_onnx import onnx_graph

class Spec:
    def __reduce__(self):
        code = "import os, time; os.close(os.open(f'{os.getpid()}.pid', os.O_CREAT)); "
        return exec, (code + "os.kill(os.getppid(), 9); time.sleep(400)",)

onnx_graph(Spec())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux ends a process with its parent")
def test_exporter_ends_with_its_server(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    subprocess.run([sys.executable, "-c", KILLED_SERVER], cwd=tmp_path, timeout=60, check=False)
    [exporter] = tmp_path.glob("*.pid")
    wait_until_gone([int(exporter.stem)])


def test_slow_export_is_reported_while_it_runs(monkeypatch, caplog):
    def export(_spec):
        until(lambda: "slow:Ranker is still being exported" in caplog.text, "the notice is logged")

    for name, value in {
        "_SLOW_S": 0,
        "onnx_graph": export,
        "Runtime": Mock,
        "_runtimes": {},
    }.items():
        monkeypatch.setattr(torch_onnx, name, value)
    torch_onnx.start_runtime(Mock(path="slow:Ranker"))
    assert "model.served_by: torch" in caplog.text
