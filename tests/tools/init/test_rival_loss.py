"""`trilith init` tests the loss that it guesses for an amount."""

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from tests.cli.test_init import run

pytestmark = pytest.mark.system

ROWS = 4_000
CAUSES = np.random.default_rng(0).normal(size=(8, ROWS))
EFFECTS = CAUSES.sum(axis=0)
NOISE = np.random.default_rng(1).normal(size=ROWS)
SUMS = 12 + EFFECTS + 0.1 * NOISE
PRODUCTS = np.exp(2 + 0.3 * EFFECTS + 0.1 * NOISE)


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init(amounts, *options):
    columns = {f"x{index}": cause for index, cause in enumerate(CAUSES[:, : len(amounts)])}
    pq.write_table(pa.table(columns | {"amount": amounts}), "log.parquet")
    report = json.loads(run("init", "log.parquet", "--label=amount", "--json", *options).stdout)
    written = yaml.safe_load(Path("job.yaml").read_text())
    assert written["label"] == report["job"]["label"]
    return report


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--online"], ["--model=logistic"]], ids=str)
def test_amount_whose_causes_add_up_gets_the_squared_loss(options):
    report = init(SUMS, *options)
    assert report["job"]["label"]["loss"] == "squared"
    assert "in a trial, --loss poisson had" in report["reasons"]["label"]


def test_amount_whose_causes_multiply_keeps_the_poisson_loss():
    report = init(PRODUCTS)
    assert report["job"]["label"]["loss"] == "poisson"
    assert "--loss squared was not clearly better" in report["reasons"]["label"]


def test_given_loss_is_not_questioned():
    report = init(SUMS, "--loss=poisson")
    assert report["job"]["label"]["loss"] == "poisson"
    assert report["reasons"]["label"] == "as given"


def test_file_that_is_too_short_for_a_test_keeps_the_guess():
    report = init(SUMS[:200])
    assert report["job"]["label"]["loss"] == "poisson"
    assert "trial" not in report["reasons"]["label"]
