"""A model that was exported answers without Trilith what Predict does."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.cluster.exported import check_export, export
from tests.cluster.shop import BEFORE, FEATURES, ITEM, USER, shop_job, train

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
    "logistic": {"features": PLAIN, "negatives": {"keep": 0.5}},
    "fm": {
        "features": PLAIN,
        "model": FM,
        "tables": {"default": {"initializer": {"kind": "uniform", "scale": 0.1}}},
    },
    "fm of numbers": {"model": FM, "label": {"column": "spent", "loss": "squared"}},
    "deepfm of ids alone": {"features": [USER, ITEM], "model": DEEP, "train": {"shards": 2}},
    "deepfm, calibrated": {
        "features": PLAIN,
        "model": DEEP,
        "calibration": {"by": "user", "values": [1, 3]},
    },
    "deepfm with all the stream knows": {"features": ATTENDED, "model": DEEP, "statistics": "auto"},
    "deepfm of two labels": {"model": DEEP, **LABELS},
    "deepfm of experts": {"features": ATTENDED, "model": {**DEEP, "experts": 2}, **LABELS},
    "dcn": {"features": ATTENDED, "model": DCN},
    "dcn, stacked": {"features": PLAIN, "model": {**DCN, "rank": 2, "structure": "stacked"}},
}


@pytest.mark.parametrize("name", JOBS)
def test_onnx_runtime_answers_as_predict_does(tmp_path, name) -> None:
    check_export(shop_job(tmp_path, **JOBS[name]))


def test_the_program_reads_lines_and_asks_for_what_a_server_would_fill_in(tmp_path) -> None:
    job = shop_job(tmp_path, features=[USER, ITEM, BEFORE])
    train(job)
    refused = export(job, "--format", "onnx")
    assert (refused.exit_code, "--job go together" in refused.output) == (2, True)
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
