"""Compare the predictions of an ONNX export with those of Predict."""

from __future__ import annotations

import runpy
import sys

import numpy as np
import pyarrow as pa
import pytest
from typer.testing import CliRunner

from tests.e2e.shop import FIRST_S, item_attributes, open_job_store, query, records, train
from trilith.base.clock import SystemClock
from trilith.cli.admin.app import app
from trilith.model.columns.packed import unpack_columns

STRANGERS = [
    {"user": "nobody", **item_attributes(9_999), "tags": "z| a", "age": 1e6},
    {"user": -7, "item": "12.0", "age": -1e6},
    {"user": None, "item": "N/A"},
    {"user": 3.0, "item": "i7", "age": 0.5},
]


def export(job, *more):
    given = (
        "export",
        open_job_store(job).manifest.at.epoch,
        job.with_name("out"),
        "-t",
        job.with_name("store"),
        *more,
    )
    return CliRunner().invoke(app, [*map(str, given)])


def exported_predict(job):
    """Return the function predict() of a job's export."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(job.with_name("out"))
        predict = runpy.run_path(str(job.with_name("out") / "score.py"))["predict"]
        del sys.modules["features"]
    return predict


def check_export(job) -> None:
    """Train a job of the shop. ONNX Runtime answers as Predict does, also of ids that are new and values that are missing."""
    train(job)
    result = export(job, "--format", "onnx", "--job", job)
    assert result.exit_code == 0, result.output
    predictor, examples = open_job_store(job).predictor(SystemClock()), [*records(40), *STRANGERS]
    response = predictor.predict(query(predictor, {}, examples))
    known = {} if response.known is None else response.known.columns()
    times = {"event_ts_us": [FIRST_S * 1_000_000] * len(examples)}
    filled_in = unpack_columns(pa.record_batch(known | times)).to_pylist()
    predict = exported_predict(job)
    examples = [example | more for example, more in zip(examples, filled_in, strict=True)]
    expected = np.stack([*response.heads.values()] or [response.probabilities], axis=1)
    if response.values is not None:
        expected = np.column_stack([expected, response.values])
    print(f"largest difference {np.abs(predict(examples) - expected).max():.1e}")
    assert expected.std(axis=0).min() > 0.005
    np.testing.assert_allclose(predict(examples), expected, rtol=0, atol=1e-5)
    np.testing.assert_allclose(predict(examples[-2:-1]), expected[-2:-1], rtol=0, atol=1e-5)
