"""The recipes of examples/, learned from into a store: every kind of feature in one small model."""

from __future__ import annotations

import csv
from typing import TYPE_CHECKING

from typer.testing import CliRunner, Result

from tests.e2e.processes import ROOT
from trilith.cli.app import app

if TYPE_CHECKING:
    from pathlib import Path

JOB = ROOT / "examples" / "custom-csv.yaml"
DATA = ROOT / "examples" / "data" / "recipes.csv"


def run(*arguments: object, stdin: bytes | None = None) -> Result:
    """Run a trilith command in this process."""
    return CliRunner().invoke(app, [str(argument) for argument in arguments], input=stdin)


def train_store(folder: Path) -> Path:
    """A store in the folder that has learned all recipes."""
    store = folder / "store"
    result = run("train", JOB, "--store", store, "--quiet")
    assert result.exit_code == 0, result.output
    return store


def rows(file: Path) -> list[dict[str, str]]:
    """The rows of a CSV file with a header."""
    with file.open(encoding="utf-8", newline="") as lines:
        return list(csv.DictReader(lines))
