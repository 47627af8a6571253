"""`trilith train` stores a module's ONNX graph once, if the job is meant to be served with it."""

from __future__ import annotations

import json
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from trilith.cli.app import app
from trilith.model.models.pytorch import runtimes
from trilith.ps.store.records.graphs import StoredGraphs

pytest.importorskip("torch")
pytestmark = pytest.mark.system

FEED = {"candidates": {"user": "user_id", "item": "item_id"}, "label": {"column": "click"}}
MODULE = """
from torch import nn

class Ranker(nn.Linear):
    def __init__(self, shapes):
        super().__init__(shapes.dim * len(shapes.ids), 1)

    def forward(self, x):
        return super().forward(x.flat)
"""


@pytest.mark.parametrize(
    ("changes", "served_by", "exports"),
    [({}, "onnx", 1), (FEED, "onnx", 1), ({"serve": {}}, "onnx", 0), ({}, "torch", 0)],
)
def test_two_runs_export_at_most_once(tmp_path, monkeypatch, changes, served_by, exports):
    monkeypatch.setattr(StoredGraphs, "_claim", lambda *_: pytest.fail("it may wait for a server"))
    monkeypatch.setattr(runtimes, "export_in_subprocess", export := Mock(return_value=b"graph"))
    name = f"exported_{served_by}_{exports}_{len(changes)}"
    (tmp_path / f"{name}.py").write_text(MODULE)
    keys = {
        "job": "ranker",
        "source": {"format": "synthetic", "records": 200},
        "features": [{"name": column, "kind": "categorical"} for column in ("user_id", "item_id")],
        "model": {"kind": "torch", "module": f"{name}:Ranker", "served_by": served_by},
        "store": {"url": "store"},
        "serve": {"threads": 2},
        "admin": "off",
        "status_page": "off",
    }
    (job := tmp_path / "job.yaml").write_text(json.dumps(keys | changes))
    for _ in range(2):
        result = CliRunner().invoke(app, ["train", str(job), "--quiet", "--no-report"])
        assert result.exit_code == 0, result.output
    assert export.call_count == len(list(tmp_path.glob("store/graphs/*.graph"))) == exports
