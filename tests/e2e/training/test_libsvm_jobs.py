"""In jobs on libsvm and libffm files, an index identifies a feature, and no entry is lost in silence."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
import yaml

import trilith
from tests.cli.test_init import run

pytestmark = pytest.mark.system

QUIET = {"admin": "off", "status_page": "off"}


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(path, lines):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text("".join(f"{line}\n" for line in lines))


def init(*arguments):
    run("init", *arguments)
    job = yaml.safe_load(Path("job.yaml").read_text())
    Path("job.yaml").write_text(json.dumps(job | QUIET))
    return job


def train():
    run("train", "job.yaml", "--quiet", "--no-report", "--json", "run.json")
    return json.loads(Path("run.json").read_text())


def score(*lines):
    write("test.txt", lines)
    Path("scores.csv").unlink(missing_ok=True)
    run("score", "job.yaml", "test.txt", "--out", "scores.csv")
    rows = csv.DictReader(Path("scores.csv").read_text().splitlines())
    return [float(row["probability"]) for row in rows]


def one_hot_lines(count):
    """Return lines with three categories, of which the first decides the label."""
    rng = np.random.default_rng(0)
    indices = rng.integers((1, 10, 60), (5, 60, 110), (count, 3))
    labels = rng.random(count) < indices[:, 0] / 5
    return [f"{y:d} {a}:1 {b}:1 {c}:1" for y, (a, b, c) in zip(labels, indices, strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("known", "low", "high"),
    [
        ("1:0.{0} 2:{0}", "17:0.1", "17:0.9"),  # a new quantity
        ("1:0.{0}", "17:3", "17:90000"),  # a new quantity that is large
        ("1:0.{0}", "17:30", "17:60"),  # a new quantity that is far from 0
        ("1{0}:1 2{0}:1", "7:1", "8:1"),  # a new category, which comes first in the line
        ("0:{0}:1", "17:5:1", "18:5:1"),  # new fields that share an index
        ("0:{0}:1 1:0:0.{0}", "1:1:1", "1:2:1"),  # new indices in a numeric field
    ],
)
def test_entries_that_first_appear_after_init_are_learned(known, low, high):
    rng = np.random.default_rng(0)
    earlier = [known.format(n) for n in rng.integers(10, 60, 6_000)]
    labels = rng.integers(2, size=6_000)
    write("logs/day1.txt", (f"{labels[n]} {earlier[n]}" for n in range(1_000)))
    init("logs")

    is_high = labels ^ (rng.random(6_000) < 0.1)
    later = (f"{labels[n]} {high if is_high[n] else low} {earlier[n]}" for n in range(1_000, 6_000))
    write("logs/day2.txt", later)
    results = train()
    assert (results["examples"], results["unused_entries"]) == (6_000, 0)
    of_low, of_high = score(f"0 {low} {earlier[0]}", f"0 {high} {earlier[0]}")
    assert of_high - of_low > 0.5


def test_line_means_the_same_in_any_order_and_without_a_category():
    write("train.txt", one_hot_lines(3_000))
    init("train.txt")
    train()
    lines = "0 4:1 10:1 60:1", "0 60:1 004:1 10:1", "0 4:1 60:1", "0 4:1 999:1 60:1", "0 1:1 60:1"
    ordered, reordered, absent, unknown, other = score(*lines)
    assert ordered == reordered
    assert absent == pytest.approx(unknown, abs=1e-3)  # an unknown ID has a small random embedding
    assert absent - other > 0.4


def test_dropped_column_is_gone_and_counted_without_a_warning(caplog):
    write("train.txt", one_hot_lines(3_000))
    init("train.txt", "--drop", "ids_1-4")
    assert train()["unused_entries"] == 3_000
    first, second = score("0 1:1 10:1 60:1", "0 4:1 10:1 60:1")
    assert first == second
    assert "ignores" not in caplog.text


def test_job_with_fixed_columns_counts_and_reports_other_indices_once(caplog):
    write("train.txt", (f"{n % 2} 1:{n % 7} 5:0" + " 17:2" * (n >= 9_000) for n in range(9_500)))
    job = {
        "job": "fixed",
        "source": {"format": "libsvm", "path": "train.txt"},
        "label": {"column": "label"},
        "features": [{"name": "f1", "kind": "categorical"}],
        "model": {"kind": "logistic"},
        "train": {"passes": 2},
        "store": {"url": "store"},
    }
    Path("job.yaml").write_text(json.dumps(job | QUIET))
    assert train()["unused_entries"] == 500
    assert caplog.text.count("the job ignores the index 17 in") == 1
    score("0 1:1 20:1 21:1")
    assert "the job ignores the indices 20, 21 in" in caplog.text


@pytest.mark.parametrize("entry", ["1:{}", "0:{}:1"])
@pytest.mark.parametrize("is_inline", [True, False])
def test_weights_of_xgboost_and_lightgbm_weight_the_examples(entry, is_inline):
    labels = np.random.default_rng(0).integers(2, size=4_000)
    weights = 0.25 + 2 * labels
    starts = [f"{y}:{w}" for y, w in zip(labels, weights, strict=True)] if is_inline else labels
    write("logs/train.txt", (f"{y} {entry.format(n % 3)}" for n, y in enumerate(starts)))
    if not is_inline:
        write("logs/train.txt.weight", weights)

    assert init("logs")["label"]["column"] == "label"
    assert train()["examples"] == 4_000
    line = entry.format(2)
    if is_inline:
        probabilities = score(f"0 {line}", f"1:7 {line}")
    else:
        probabilities = [score(f"0 {line}")[0], score(line, line)[0]]
    assert probabilities[0] == probabilities[1] == pytest.approx(0.9, abs=0.04)

    model = trilith.Model("logistic", label="label").fit("logs/train.txt")
    assert model.predict("test.txt") == pytest.approx([0.9, 0.9], abs=0.04)


def test_query_file_in_a_folder_gives_the_slates(caplog):
    write("logs/rank.train", (f"{n % 5 == 0:d} 1:{n % 7}.5" for n in range(1_000)))
    write("logs/rank.train.query", [5] * 200)
    assert init("logs")["train"]["metrics"] == {"impression": "qid"}
    results = train()
    assert (results["examples"], results["quarantined"]) == (1_000, 0)
    assert "rank.train.query" not in caplog.text


def test_model_learns_later_indices_even_if_its_columns_are_scattered():
    rng = np.random.default_rng(0)
    labels = rng.integers(2, size=9_000)
    known = [" ".join(f"{n * 1_001}:{rng.random():.2f}" for n in range(1, 50)) for _ in labels]
    write("day1.svm", (f"{labels[n]} {known[n]}" for n in range(500)))
    write("day2.svm", (f"{labels[n]} {7 + labels[n]}:1 {known[n]}" for n in range(500, 9_000)))
    write("test.svm", [f"0 7:1 {known[0]}", f"0 8:1 {known[0]}"])
    assert init("day1.svm")["features"][-1]["name"] == "other_entries"

    trilith.Model("logistic", label="label").fit("day1.svm").partial_fit("day2.svm").save("saved")
    low, high = trilith.load("saved").predict("test.svm")
    assert high - low > 0.5
