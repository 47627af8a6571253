"""On random labels, the job of `trilith init` is "Better" no more often than its confidence level allows."""

from __future__ import annotations

import json
from math import comb

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv
from typer.testing import CliRunner

from tests.more import extra_cases
from tests.random_logs import PAGE_LAYOUTS, SORT_KEYS, random_pages, random_plays
from tests.seeds import seed_of
from trilith.cli.app import app

pytestmark = pytest.mark.system

# The verdict has a two-sided 95% interval.
FALSE_ALARMS = 0.025


def train(columns, folder, monkeypatch, *options):
    folder.mkdir()
    monkeypatch.chdir(folder)
    csv.write_csv(pa.table(columns), "log.csv")
    result = CliRunner().invoke(app, ["init", "log.csv", *options])
    assert result.exit_code == 0, result.output
    with (folder / "job.yaml").open("a") as job:
        job.write("\nadmin: 'off'\nstatus_page: 'off'\n")
    result = CliRunner().invoke(
        app, ["train", "job.yaml", "--quiet", "--json", "run.json", "--no-report"]
    )
    assert result.exit_code == 0, result.output
    return json.loads((folder / "run.json").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, *extra_cases([5])])
def test_random_labels_are_rarely_better(rounds, tmp_path, monkeypatch):
    print("seed", seed := seed_of())
    random, results = np.random.default_rng(seed), {}
    for n in range(rounds):
        for layout in PAGE_LAYOUTS:
            for labels in ("one click", "shared"):
                name, log = f"{layout}, {labels}, {n}", random_pages(random, layout, labels)
                results[name] = train(log, tmp_path / name, monkeypatch, "--label", "click")
        for key in SORT_KEYS:
            name = f"by {key}, {n}"
            results[name] = train(random_plays(random, key), tmp_path / name, monkeypatch)
    better, runs = [name for name in results if results[name]["verdict_good"]], len(results)
    print(f"{len(better)} of {runs} are better: {better}")
    chance = sum(
        comb(runs, k) * FALSE_ALARMS**k * (1 - FALSE_ALARMS) ** (runs - k)
        for k in range(len(better), runs + 1)
    )
    assert chance > 0.001
    # A leak must be absent, not only reported. The AUC of 400 shared labels has a deviation of 0.03.
    assert not [name for name in results if (results[name].get("auc") or 0) > 0.62]
