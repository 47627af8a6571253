"""`trilith train` stores a module's ONNX graph once, if the job is meant to be served with it."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from trilith.cli.app import app
from trilith.model.models import torch_onnx

pytest.importorskip("torch")
pytestmark = pytest.mark.system

MODULE = """
from torch import nn

class Ranker(nn.Linear):
    def __init__(self, shapes):
        super().__init__(shapes.dim, 1)

    def forward(self, x):
        return super().forward(x.flat)
"""


@pytest.mark.parametrize(
    ("serve", "served_by", "exports"),
    [({"threads": 2}, "onnx", 1), ({}, "onnx", 0), ({"threads": 2}, "torch", 0)],
)
def test_two_runs_export_at_most_once(tmp_path, monkeypatch, serve, served_by, exports):
    monkeypatch.setattr(torch_onnx, "export_in_subprocess", export := Mock(return_value=b"graph"))
    name = f"exported_{served_by}_{exports}"
    (tmp_path / f"{name}.py").write_text(MODULE)
    keys = {
        "job": "ranker",
        "source": {"format": "synthetic", "records": 200},
        "features": [{"name": "item_id", "kind": "categorical"}],
        "model": {"kind": "torch", "module": f"{name}:Ranker", "served_by": served_by},
        "store": {"url": "store"},
        "serve": serve,
        "admin": "off",
        "status_page": "off",
    }
    (job := tmp_path / "job.yaml").write_text(json.dumps(keys))
    for _ in range(2):
        result = CliRunner().invoke(app, ["train", str(job), "--quiet", "--no-report"])
        assert result.exit_code == 0, result.output
    assert export.call_count == len(list(tmp_path.glob("store/graphs/*.graph"))) == exports
