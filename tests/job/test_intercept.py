"""A job with only numeric features gets a warning, and the changes that the warning suggests work."""

import json
import re

import numpy as np
import pytest
import yaml
from typer.testing import CliRunner

from trilith.cli.app import app

pytestmark = pytest.mark.system

NUMBERS = [{"name": name, "kind": "numeric"} for name in "ab"]


def run(folder, *command, **changes):
    job = {
        "job": "numbers",
        "source": {"format": "csv", "path": "a.csv"},
        "label": {"column": "amount", "loss": "squared"},
        "features": NUMBERS,
        "model": {"kind": "logistic"},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job | changes))
    result = CliRunner().invoke(app, [*command, str(folder / "job.yaml")])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def train(folder, **changes):
    """Return whether training warns, and its error."""
    file = folder / "metrics.json"
    output = run(folder, "train", "--no-report", "--json", str(file), **changes)
    return "learns slowly" in output, json.loads(file.read_text())["rmse"]


def test_suggested_fixes_for_a_numeric_only_job_reduce_the_error(tmp_path):
    x = np.random.default_rng(0).normal(size=(10_000, 2))
    table = np.column_stack([x, 100 + x @ [20, -10]])
    np.savetxt(tmp_path / "a.csv", table, "%.3f", ",", header="a,b,amount", comments="")
    feature = re.search(r"learns slowly: .*?(\{.*?\})", run(tmp_path, "job", "validate"))[1]
    warns, before = train(tmp_path)
    assert warns
    for change in (
        {"features": [*NUMBERS, yaml.safe_load(feature)]},
        {"train": {"batch_size": 16}},
    ):
        warns, after = train(tmp_path, **change)
        assert not warns
        assert after < before / 2
