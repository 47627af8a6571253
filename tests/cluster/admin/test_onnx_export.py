"""A model that was exported answers without Trilith what Predict does."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

import trilith
from tests.cluster.recipes import rows, run
from tests.e2e.exported import check_export, export, exported_predict
from tests.e2e.shop import BEFORE, BRAND, FEATURES, ITEM, PRICE, USER, records, shop_job, train

pytestmark = pytest.mark.system

PLAIN = [
    USER,
    {**ITEM, "admission": {"after": 2}},
    {"name": "tags", "kind": "multi_valued", "separator": "|", "pooling": "mean"},
    {"name": "all", "kind": "cross", "of": ["user", "tags", "band"]},
    {"name": "band", "kind": "bucketised", "column": "age", "boundaries": [0, 3]},
    {"name": "power", "kind": "bucketised", "column": "age", "buckets": "log2"},
    {"name": "square", "kind": "bucketised", "column": "age", "buckets": "criteo"},
    {"name": "hour", "kind": "hour_of_day", "zone": "Asia/Kolkata"},
    {"name": "day", "kind": "day_of_week", "utc_offset_hours": 3},
    {"name": "brand", "kind": "categorical", "in_requests": "b1"},
    {"name": "age", "kind": "numeric", "transform": "log1p"},
    {"name": "price", "kind": "numeric", "transform": "sqrt", "mean": 2, "scale": 3, "missing": 1},
    {"name": "look", "kind": "vector", "size": 3},
]
ATTENDED = [*FEATURES[:-1], {**BEFORE, "pooling": "attention", "last": 18}]
FM, DEEP, DCN = (
    {"kind": "fm", "dim": 3},
    *({"kind": kind, "dim": 3, "hidden": [6, 4]} for kind in ("deepfm", "dcn")),
)
LABELS = {"label": None, "labels": [{"column": "click"}, {"column": "spent", "loss": "poisson"}]}
JOBS = {
    # A linear model cannot fit the shop, so the floor would hide its weights from the comparison.
    "logistic": {"features": PLAIN, "negatives": {"keep": 0.5}, "train": {"floor": False}},
    "fm": {
        "features": PLAIN,
        "model": FM,
        "tables": {"default": {"initializer": {"kind": "uniform", "scale": 0.1}}},
    },
    "fm with pair counts": {
        "features": PLAIN,
        "model": FM,
        "pairs": {
            "of": [["user", "age"], ["price", "age"], ["user", "item"]],
            "boundaries": {"age": [0, 3]},
        },
    },
    "fm of numbers": {"model": FM, "label": {"column": "spent", "loss": "squared"}},
    **{
        f"{loss} with pair counts": {
            "features": PLAIN,
            "model": FM,
            "label": {"column": "spent", "loss": loss},
            "pairs": {"of": [["price", "age"], ["user", "item"]], "boundaries": {"age": [0, 3]}},
        }
        for loss in ("squared", "poisson")
    },
    "deepfm of ids alone": {"features": [USER, ITEM], "model": DEEP, "train": {"shards": 2}},
    "deepfm, calibrated": {
        "features": PLAIN,
        "model": DEEP,
        "calibration": {"by": "user", "values": [1, 3]},
    },
    "deepfm with all the stream knows": {"features": ATTENDED, "model": DEEP, "statistics": "auto"},
    "deepfm of two labels": {"model": DEEP, "pairs": "auto", "statistics": "auto", **LABELS},
    "deepfm of experts": {"features": ATTENDED, "model": {**DEEP, "experts": 2}, **LABELS},
    "deepfm with a value": {
        "model": DEEP,
        "label": None,
        "labels": [{"column": "click"}, {"column": "spent", "loss": "poisson", "given": "click"}],
        "serve": {"value": {"click": -1, "spent": 0.1}},
    },
    "dcn": {"features": ATTENDED, "model": DCN},
    "dcn, stacked": {"features": PLAIN, "model": {**DCN, "rank": 2, "structure": "stacked"}},
}


@pytest.mark.parametrize("name", JOBS)
def test_onnx_runtime_matches_predict(tmp_path, name) -> None:
    check_export(shop_job(tmp_path, **JOBS[name]))


def test_export_rounds_fractions_like_trilith(tmp_path) -> None:
    values = [1 / 3, 4.989999771118164, 0.699999988079071, 2401.12345, 1e-5, -9.899999618530273]
    shown = [row | {"x": values[n % 6], "click": n % 2} for n, row in enumerate(records())]
    band = {"name": "band", "kind": "bucketised", "column": "x", "boundaries": [0.7, 4.99]}
    features = [{"name": "x", "kind": "categorical"}, band]
    job = shop_job(tmp_path, shown, features=features, model=FM, missing=["-9.9"])
    train(job)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    (tmp_path / "new.jsonl").write_text("\n".join(map(json.dumps, shown[:6])))
    assert run("score", job, tmp_path / "new.jsonl", "--out", tmp_path / "new.csv").exit_code == 0
    expected = [float(row["probability"]) for row in rows(tmp_path / "new.csv")]
    assert exported_predict(job)(shown[:6])[:, 0] == pytest.approx(expected, abs=1e-5)


# By column: values that the export must read, and values that it may reject.
SPELLINGS = {
    "user": (
        [3, "3.0", [3], [], "-0", "1.2e+10", "1.2E10", "12e5", 1e22, 2**64, -(2**63), 0.5, True, "TRUE", " 3", "N/A", -1, "[3]"],
        [[3, 4], {"id": 3}, [[3]]],
    ),
    "about": (
        [{"item": "i7"}, {"item": ["i7"]}, {}, None, "i7"],
        ['{"item": "i7"}', [{"item": "i7"}], [{"key": "item", "value": "i7"}], {"item": {"id": 1}}],
    ),
    "tags": (
        ["a, b", ["a", "b,c"], ["a", None, "NULL", 1.0], "a,,", "a,\u3000b", 1.5, "1.0,-1", [], ""],
        ['["a", "b"]', "{a,b}", "['a'", "[]", [["a"], ["b"]], {"a": 1}, ["[1]"], "array(['a'])"],
    ),
    "age": (
        ["2", " 2.5 ", [2], True, "1e1", "+2", ".5", "N/A", "", -1, "-1.0", 1e20, float("nan")],
        ["$2", "50%", "1,234.5", "1,234", "1_0", "true", "\u0662", "inf", float("inf"), [1, 2], "0x10", "NAN", "NA"],
    ),
    "price": ([2, "2", -1, None], [1e13, "-1e13", 10**400]),
    "look": (
        [[1, 2, 3], [0, 0, 0], [], None],
        ["1 2 3", "[1, 2, 3]", [1, 2], [[1, 2, 3]], [1, None, 3], [1e13, 0, 0], ["1", "2", "3"], 0],
    ),
}  # fmt: skip


def test_export_parses_values_like_trilith_or_rejects_them(tmp_path) -> None:
    features = [
        USER,
        {**ITEM, "column": "about.item"},
        {"name": "tags", "kind": "multi_valued", "separator": ","},
        {"name": "age", "kind": "numeric"},
        {"name": "band", "kind": "bucketised", "column": "age", "buckets": "log2"},
        {"name": "price", "kind": "numeric", "scale": 3, "missing": 1},
        {"name": "look", "kind": "vector", "size": 3},
    ]
    shown = [
        record | {"about": {"item": record["item"]}, "tags": record["tags"].replace("|", ",")}
        for record in records()
    ]
    job = shop_job(tmp_path, shown, features=features, model=FM, missing=["-1", "N/A", "NULL"])
    train(job)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    predict = exported_predict(job)
    cases = [
        (shown[0] | {column: value}, is_needed)
        for column, lists in SPELLINGS.items()
        for values, is_needed in zip(lists, (True, False), strict=True)
        for value in values
    ]
    (tmp_path / "new.jsonl").write_text("\n".join(json.dumps(record) for record, _ in cases))
    assert run("score", job, tmp_path / "new.jsonl", "--out", tmp_path / "new.csv").exit_code == 0
    wrong = []
    for (record, is_needed), row in zip(cases, rows(tmp_path / "new.csv"), strict=True):
        try:
            agrees = abs(predict([record])[0, 0] - float(row["probability"] or "nan")) <= 1e-5
        except ValueError:
            agrees = not is_needed
        wrong += [] if agrees else [(record, row)]
    assert wrong == []


def test_export_rejects_wrong_time_units_and_null_server_filled_features(
    tmp_path,
) -> None:
    job = shop_job(
        tmp_path,
        records(100),
        features=[USER, ITEM, BRAND, PRICE, {"name": "hour", "kind": "hour_of_day"}],
        statistics={"of": ["item"]},
    )
    train(job)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    predict = exported_predict(job)
    numbers = json.loads((tmp_path / "out/inputs.json").read_text())["numbers"]
    whole = dict.fromkeys(numbers, 1) | {
        "user": 1,
        "item": "i7",
        "brand": "b2",
        "event_ts_us": 17 * 10**14,
    }
    assert 0 < predict([whole])[0, 0] < 1
    for time in (17 * 10**8, 17 * 10**11, 17 * 10**17):
        with pytest.raises(ValueError, match="give microseconds"):
            predict([whole | {"event_ts_us": time}])
    for column in ("brand", "price", "item view count 1h"):
        for nothing in (None, "", [], float("nan")):
            with pytest.raises(ValueError, match=f"no '{column}', which a server would fill in"):
                predict([whole | {column: nothing}])


def test_scoring_script_reads_lines_and_requires_server_filled_features(tmp_path) -> None:
    job = shop_job(tmp_path, features=[USER, ITEM, BEFORE])
    train(job)
    rejected = export(job, "--format", "onnx")
    assert (rejected.exit_code, "--job must be given together" in rejected.output) == (2, True)
    assert "as ONNX" in export(job, "--format", "onnx", "--job", job).output
    lines = '{"user": 1, "item": "i7", "before as served": ["i3"]}\n{"user": 1, "item": "i7"}\n'
    done = subprocess.run(
        [sys.executable, tmp_path / "out/score.py"],
        input=lines,
        capture_output=True,
        text=True,
        check=False,
    )
    assert 0 < float(done.stdout) < 1
    assert "has no 'before as served', which a server would fill in" in done.stderr


def test_export_reads_units_and_weights_within_entries(tmp_path) -> None:
    features = [
        {"name": "way", "kind": "categorical"},
        {"name": "km", "kind": "numeric", "column": "way", "number_format": "#.###,# km"}
        | {"ignore_invalid": True},
        {"name": "tags", "kind": "multi_valued", "separator": ";", "weights": "tags"},
    ]
    log = [
        record
        | {
            "way": f"{1 + at % 5}.200,5 km",
            "tags": f"a:0.{at};t{record['click']}:2" if at % 4 else None,
        }
        for at, record in enumerate(records(300))
    ]
    log[3]["way"] = "far"
    train(job := shop_job(tmp_path, log, features=features, model={"kind": "logistic"}))
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    expected = trilith.load(tmp_path / "store").predict(log[:20])
    assert exported_predict(job)(log[:20])[:, 0] == pytest.approx(expected, abs=1e-5)
