"""The subprocess that exports a PyTorch module to ONNX, which can run for minutes."""

import copy
import signal
import subprocess
import sys
from unittest.mock import Mock

import pytest

from tests.processes import wait_until_gone
from trilith.model.errors import ModelError
from trilith.model.features import FeatureLayout
from trilith.model.models.pytorch import export, fingerprint, runtimes
from trilith.model.models.pytorch.module import ModuleSpec

pytestmark = pytest.mark.system
# The exporter runs the code in __reduce__ when it loads the spec, and then outlasts the wait of the test.
KILLED_SERVER = """
from trilith.model.models.pytorch.runtimes import onnx_graph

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


class KillsExporter:
    path = "large:Ranker"

    def __reduce__(self):
        return signal.raise_signal, (9,)


def test_killed_exporter_is_retried_and_forks_share_the_result(monkeypatch, caplog):
    monkeypatch.setattr(runtimes, "graph_key", lambda _: "key")
    module = runtimes._ServedModule(KillsExporter())
    forked = copy.copy(module)
    module.load(None, may_export=True)
    assert "killed by signal 9. Serving with PyTorch" in caplog.text
    exporter = Mock(return_value=b"graph")
    monkeypatch.setattr(runtimes, "export_in_subprocess", exporter)
    monkeypatch.setattr(runtimes, "Runtime", lambda _, graph: graph)
    monkeypatch.setattr(runtimes, "CheckedRuntime", lambda _, session: session)
    for served in (module, forked):
        served.load(None, may_export=True)
        assert served.runtime == b"graph"
    assert exporter.call_count == (1 if sys.platform == "linux" else 2)


RANKER = """
import torch
from keyed_layers import mix

class Ranker(torch.nn.Linear):
    def __init__(self, shapes):
        super().__init__(2, 2)

    def forward(self, x):
        return mix(super().forward(x.numbers), x.numbers).sum(1)
"""


def test_key_follows_imported_code_but_not_the_folder_or_the_weights(tmp_path):
    pytest.importorskip("torch")

    def import_ranker(seed, expression):
        (folder := tmp_path / str(seed)).mkdir()
        (folder / "keyed_ranker.py").write_text(RANKER)
        (folder / "keyed_layers.py").write_text(f"import torch\nmix = lambda {expression}")
        spec = ModuleSpec(
            "keyed_ranker:Ranker", str(folder), "{}", FeatureLayout((), ("a", "b")), 4, 1, seed
        )
        key = fingerprint.graph_key(spec)
        del sys.modules["keyed_ranker"], sys.modules["keyed_layers"]
        return spec, key

    expressions = ["a, b: a - b", "a, b: a - b", "a, b: b - a", "a, b: a + b"]
    for limit in (100, 200):  # no synthetic input reaches these limits
        expressions += [
            f"a, b: a.clamp(max={limit})",
            f"a, b, c=torch.tensor({limit}): a.minimum(c)",
            f"a, b: torch.vmap(lambda row: row.clamp(max={limit}))(a)",
        ]
    specs, keys = zip(*(import_ranker(*case) for case in enumerate(expressions)), strict=True)
    assert keys[0] == keys[1]
    assert len(set(keys)) == len(keys) - 1
    with pytest.raises(ModelError, match="has changed since the server started"):
        export._export_module(specs[2], keys[0])
