"""Run today's commands on an extracted archive."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from tests.cli.admin.commands import run as admin
from tests.cluster.recipes import rows, run

if TYPE_CHECKING:
    from pathlib import Path


def run_train(folder: Path, name: str, *arguments: object) -> dict[str, Any]:
    """Run trilith train on a job, and return its JSON report."""
    out = folder / "out.json"
    result = run("train", folder / f"{name}.yaml", "--quiet", "--json", out, *arguments)
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads(out.read_text())
    return found


def scores(folder: Path, name: str, requests: str) -> list[float]:
    """Run trilith score on a file of requests, and return the probabilities."""
    out = folder / "scores.csv"
    result = run("score", folder / f"{name}.yaml", folder / requests, "--out", out)
    assert result.exit_code == 0, result.output
    return [float(row["probability"]) for row in rows(out)]


def verify(store: Path) -> None:
    """Check every file of every checkpoint in a store."""
    result = admin("verify", "--target", store)
    assert result.exit_code == 0, result.output
