"""ps-admin export --format parquet: what others read gives the logits that Trilith gives."""

from __future__ import annotations

import importlib
import importlib.util
import json
import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from tests.cluster.recipes import run
from tests.e2e.jobs import write_job
from trilith.cli.admin.app import app

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.base.arrays import F32, F64, I64

pytestmark = pytest.mark.system

FEATURES = [
    {"name": "user", "kind": "categorical", "column": "user_id", "ttl": "30s"},
    {"name": "item", "kind": "categorical", "column": "item_id"},
    {"name": "kind", "kind": "categorical", "column": "item_category"},
]
needs_torch = pytest.mark.skipif(
    importlib.util.find_spec("torch") is None, reason="the extra torch is not installed"
)


class Exported(NamedTuple):
    """weights: float32[rows + 1, width], the last row zeros. bags: int64[n, 3], a row for each feature."""

    description: dict[str, Any]
    weights: F32
    bias: float
    bags: I64
    logits: F64


def export(folder: Path, kind: str) -> Exported:
    """Train, export, score; and find the rows of the scored records by slot and id alone."""
    model: dict[str, Any] = {"kind": kind} if kind == "logistic" else {"kind": kind, "dim": 4}
    tables = (
        {"default": {"initializer": {"kind": "zeros"}}}
        if kind == "logistic"
        else {"default": {"initializer": {"kind": "normal", "scale": 0.1}}}
    )
    job = write_job(
        folder,
        source={"format": "synthetic", "records": 60_000, "records_per_s": 1_000},
        features=FEATURES,
        model=model,
        tables=tables,
        store={"url": "store"},
    )
    assert run("train", job, "--quiet").exit_code == 0
    out = folder / "exported"
    epoch = json.loads(_admin("list", folder / "store", "--json"))["checkpoints"][-1]["epoch"]
    assert "as Parquet" in _admin("export", folder / "store", epoch, out, "--format", "parquet")
    description = json.loads((out / "model.json").read_text(encoding="utf-8"))
    rows = pq.read_table(out / description["tables"]["default"]["file"])
    ids = {(s, i): n for n, (s, i) in enumerate(zip(*_lists(rows, "slot", "id"), strict=True))}
    slots = {feature["name"]: feature["slot"] for feature in description["features"]}
    # Records made of ids that are there, as their values are the ids themselves.
    known = {name: [i for s, i in ids if s == slots[name]][:50] for name in slots}
    records = [
        {f["column"]: known[f["name"]][n % len(known[f["name"]])] for f in FEATURES}
        for n in range(50)
    ]
    (folder / "new.jsonl").write_text("\n".join(map(json.dumps, records)), encoding="utf-8")
    scores = folder / "scores.parquet"
    assert run("score", job, folder / "new.jsonl", "--out", scores).exit_code == 0
    probabilities = np.array(pq.read_table(scores)["probability"].to_pylist())
    weights: F32 = np.array(rows["weights"].to_pylist(), dtype=np.float32)
    dense = {row["name"]: row for row in pq.read_table(out / "dense.parquet").to_pylist()}
    _, rate = dense["base_rate"]["values"]
    return Exported(
        description=description,
        weights=weights,
        bias=dense["linear"]["values"][0] + math.log(rate / (1 - rate)),
        bags=np.array([[ids[slots[f["name"]], r[f["column"]]] for f in FEATURES] for r in records]),
        logits=np.log(probabilities / (1 - probabilities)),
    )


def _admin(command: str, store: Path, *arguments: object) -> str:
    result = CliRunner().invoke(app, [command, *map(str, arguments), "-t", str(store)])
    assert result.exit_code == 0, result.output
    return result.stdout


def _lists(rows: Any, *names: str) -> list[list[int]]:
    return [rows[name].to_pylist() for name in names]


def _second_order(summed: Any, squares: Any) -> Any:
    """Half of the squared sum of the vectors, less the sum of their squares (Rendle 2010, lemma 3.1)."""
    return ((summed**2 - squares) / 2).sum(axis=1)


@pytest.mark.parametrize("kind", ["logistic", "fm"])
def test_numpy_computes_the_same_logits(tmp_path: Path, kind: str) -> None:
    found = export(tmp_path, kind)
    rows = found.weights[found.bags].astype(np.float64)
    logits = found.bias + rows[:, :, 0].sum(axis=1)
    logits += _second_order(rows[:, :, 1:].sum(axis=1), (rows[:, :, 1:] ** 2).sum(axis=1))
    np.testing.assert_allclose(logits, found.logits, atol=1e-5)
    assert found.description["tables"]["default"]["rows"] == len(found.weights)


@needs_torch
def test_pytorch_embedding_bag_computes_the_same_logits(tmp_path: Path) -> None:
    torch: Any = importlib.import_module("torch")
    found = export(tmp_path, "fm")
    weights, bags = torch.from_numpy(found.weights), torch.from_numpy(found.bags)
    bag = torch.nn.EmbeddingBag.from_pretrained(weights, mode="sum")
    squares = torch.nn.EmbeddingBag.from_pretrained(weights**2, mode="sum")
    with torch.no_grad():
        rows = bag(bags)
        logits = found.bias + rows[:, 0] + _second_order(rows[:, 1:], squares(bags)[:, 1:])
    np.testing.assert_allclose(logits.numpy(), found.logits, atol=1e-5)


def test_non_empty_folder_is_not_modified(tmp_path: Path) -> None:
    job = write_job(tmp_path, store={"url": "store"})
    assert run("train", job, "--quiet").exit_code == 0
    (tmp_path / "notes.txt").write_text("mine", encoding="utf-8")
    epoch = json.loads(_admin("list", tmp_path / "store", "--json"))["checkpoints"][-1]["epoch"]
    given = ["export", str(epoch), str(tmp_path), "--format", "parquet"]
    result = CliRunner().invoke(app, [*given, "-t", str(tmp_path / "store")])
    assert result.exit_code == 2
    assert "is not empty" in result.stderr
