"""Columns that are ambiguous or oddly written give a job that reads every record correctly."""

import csv
import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

import trilith
from tests.cli.test_init import run
from tests.more import extra_cases
from trilith.model.columns.formatted_numbers import infer_number_format, remove_units
from trilith.model.columns.numbers import parse_numbers
from trilith.model.features import MultiValued
from trilith.model.features.rows import InputRows

pytestmark = pytest.mark.system

BOTH, IDS, LIST = ["categorical", "numeric"], ["categorical"], ["multi_valued"]
# How a cell is written from a few random integers, and the kinds that its column must get.
CELLS = {
    "codes": (lambda v: 100 + v[0], IDS),
    "power_number": (lambda v: -1_000.0 * v[0], IDS),
    "digests": (lambda v: 2**62 + v[0], IDS),
    "levels": (lambda v: v[0] % 5 if v[0] else "5+", IDS),
    "gaps": (lambda v: -v[0] or "?", IDS),
    "power": (lambda v: f"{v[0]} kW", BOTH),
    "driven": (lambda v: f"{v[0] * 500:,} km", BOTH),
    "fee": (lambda v: f"Rs. {v[0] / 4}", ["numeric"]),
    "rent": (lambda v: f"${v[0] * 500:,}", IDS),
    "part": (lambda v: f"{v[0]}%", ["numeric"]),
    "mass": (lambda v: f"{v[0]} {'kg' if v[0] % 2 else 'g'}", IDS),
    "python": (lambda v: str(v[1:]), LIST),
    "numpy": (lambda v: str(np.array(v)), LIST),
    "tuples": (lambda v: str(tuple(v)), LIST),
    "json": (lambda v: json.dumps([f"a, {n}" for n in v]), LIST),
    "postgres": (lambda v: "{" + ",".join(f"t{n}" for n in v) + "}", LIST),
    "java": (lambda v: "[" + ", ".join("abcdef"[n % 6] for n in v) + "]", LIST),
    "scored": (lambda v: ";".join(f"t{n}:{sum(v) / 7:.3f}" for n in v), LIST),
    "vector": (lambda v: str([v[0] / 7, v[-1] / 3]), ["vector"]),
    "objects": (lambda v: json.dumps({"a": v[0] % 3, "b": 1}), IDS),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 3, *extra_cases([1, 2])])
def test_the_job_of_init_trains_on_every_record(seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rng = np.random.default_rng(seed)
    names = rng.permutation([*CELLS])[: len(CELLS) >> seed].tolist()
    with Path("log.csv").open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow([*names, "label"])
        for _ in range(1_400):
            cells = [CELLS[n][0](rng.integers(60, size=rng.integers(1, 5)).tolist()) for n in names]
            writer.writerow([*(c if rng.random() > 0.05 else "" for c in cells), rng.integers(2)])
    features = json.loads(run("init", "log.csv", "--json").stdout)["job"]["features"]
    kinds = {n: [f["kind"] for f in features if f.get("column", f["name"]) == n] for n in names}
    assert kinds == {name: CELLS[name][1] for name in names}
    run("train", "job.yaml", "--json", "metrics.json")
    assert json.loads(Path("metrics.json").read_text())["examples"] == 1_400


@pytest.mark.parametrize(
    ("texts", "numbers"),
    [
        (["45,000 km", "900 km", "12"], [45_000, 900, 12]),
        (["45.000 km", "900 km"], [45_000, 900]),
        (["1.125t", "-2.5 t", "null t"], [1.125, -2.5, np.nan]),
        (["1 200,5 m2", "80 m2"], [1_200.5, 80]),
        (["R$ 1.200,50", "R$ 3"], [1_200.5, 3]),
        (["1 kg", "800 g"], None),
        (["5 m", "3 mm"], None),
        (["u1", "u2"], None),
    ],
)
def test_only_numbers_with_one_unit_are_read(texts, numbers):
    form = infer_number_format(texts)
    found = form and parse_numbers(remove_units(pa.array(texts), form)).values
    np.testing.assert_equal(found, numbers)


def test_weights_in_the_entries_equal_a_column_of_weights():
    batch = pa.record_batch({"both": ["a:0.5;b:c:2"], "ids": ["a;b:c"], "w": ["0.5;2"]})
    inline, apart = (
        MultiValued("x", ids, 1, ";", weights=weights).extract(InputRows(batch, np.zeros(1)), {})
        for ids, weights in (("both", "both"), ("ids", "w"))
    )
    assert inline.fids.tolist() == apart.fids.tolist()
    assert inline.weights.tolist() == [0.5, 2]


@pytest.mark.parametrize("write", [int, float, "{} kW".format])
def test_training_decides_whether_integers_are_ids_or_quantities(write):
    x = 10_000 + 2 * np.random.default_rng(0).integers(100, size=2_000)
    # The second model is asked about values that it has never seen.
    for labels, asked in ((x % 4 > 0, (10_100, 10_102)), (x > 10_100, (10_021, 10_181))):
        model = trilith.Model().fit({"x": [*map(write, x)]}, labels)
        low, high = (model.predict_one({"x": write(value)}) for value in asked)
        assert low < 0.2 < 0.8 < high
        assert model.predict({"x": [*map(write, asked)]}) == pytest.approx([low, high], abs=1e-5)


def test_integer_ids_may_later_be_words():
    model = trilith.Model().fit({"x": np.arange(600) % 6}, np.arange(600) % 6 == 2)
    for _ in range(100):
        model.learn_one({"x": "north"}, 1)
        model.learn_one({"x": "south"}, 0)
    assert model.predict_one({"x": "south"}) < 0.5 < model.predict_one({"x": "north"})


def test_the_last_value_of_an_option_wins_but_several_labels_are_rejected(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("log.csv").write_text("ad,a\n" + "".join(f"a{n % 9},{n % 2}\n" for n in range(99)))
    assert "once" in run("init", "log.csv", "--label", "a", "--label=ad", code=2).output
    run("init", "log.csv", "--label", "a", "--label", "a", "-o", "first.yaml", "-o", "last.yaml")
    assert [*Path().glob("*.yaml")] == [Path("last.yaml")]
