"""`trilith init` tries its job, and says what is wrong with it."""

import json
import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cli.test_init import run

pytestmark = pytest.mark.system

ROWS = 2_000
RNG = np.random.default_rng(0)
ADS = RNG.integers(10, size=ROWS)
CLICKS = RNG.random(ROWS) < np.where(ADS % 2, 0.8, 0.2)


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init(columns, *options, code=0):
    pq.write_table(pa.table({"ad_id": ADS, "click": CLICKS} | columns), "log.parquet")
    return json.loads(run("init", "log.parquet", "--json", *options, code=code).stdout)


def test_held_out_loss_is_that_of_the_true_probabilities_even_if_the_file_is_sorted():
    order = np.argsort(CLICKS, kind="stable")
    report = init({"ad_id": ADS[order], "click": CLICKS[order]})
    losses = [*map(float, re.findall(r"0\.\d+", report["reasons"]["trial"]))]
    assert losses == pytest.approx([0.5, 0.693], abs=0.06)
    assert report["notes"] == []


def test_latest_records_are_scored_by_a_frozen_model():
    times = np.random.default_rng(1).permutation(ROWS)
    report = init({"ts": 1_700_000_000 + 60 * times, "click": CLICKS ^ (times >= 0.8 * ROWS)})
    assert any("worse than a constant" in note for note in report["notes"])


def test_each_mostly_rejected_feature_is_named_and_no_job_is_written():
    words = [f"w{ad}" for ad in ADS]
    report = init({"a": words, "b": words}, "--kind=a=numeric", "--kind=b=numeric", code=2)
    assert report["message"].endswith("--drop a --drop b")
    assert not Path("job.yaml").exists()


def test_many_broken_lines_need_keep_going():
    lines = (f"a{n % 9},{n % 2}{',x' * (n > 300 and n % 3 == 0)}\n" for n in range(900))
    Path("log.csv").write_text("ad,label\n" + "".join(lines))
    assert "--keep-going" in run("init", "log.csv", code=5).output
    run("init", "log.csv", "--keep-going")
    run("job", "validate", "job.yaml")


def test_features_that_never_recur_or_give_away_the_label_are_reported():
    rng = np.random.default_rng(2)
    tags = rng.integers(30, size=(ROWS, 3))
    leaks = {
        "one_hot": [*np.eye(4)[2 * CLICKS + rng.integers(2, size=ROWS)]],
        "component": [*np.column_stack([rng.random((ROWS, 40)), CLICKS])],
        "entry": [*np.column_stack([tags, np.where(CLICKS, 99, tags[:, 0])])],
        "length": [row[: 2 + click] for row, click in zip(tags, CLICKS, strict=True)],
    }
    honest = {"tags": [*tags], "picture": [*rng.random((ROWS, 40)) + ADS[:, None] % 2]}
    notes = init(leaks | honest | {"tokens": [*rng.integers(2**40, size=(ROWS, 2))]})["notes"]
    assert {*re.findall(r"--drop (\w+)", " ".join(notes))} - {"columns"} == {*leaks, "tokens"}


def test_speed_of_a_wide_job_is_reported(monkeypatch):
    monkeypatch.setattr("trilith.tools.init.trial._WIDE", 1)
    assert any("examples per second" in note for note in init({})["notes"])
