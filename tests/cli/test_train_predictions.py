"""`trilith train --predictions` writes the predictions that the metrics score, under their record numbers."""

from __future__ import annotations

import json

import numpy as np
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from tests.cluster.recipes import run

pytestmark = pytest.mark.system

N = 600
RANDOM = np.random.default_rng(0)
ITEMS = RANDOM.integers(0, 6, N)
LABELS = (RANDOM.random(N) < np.where(ITEMS < 3, 0.1, 0.8)).astype(int)
TIMES = 1_700_000_000 + np.arange(N)
LINES = [f"{ts},i{item},{label}" for ts, item, label in zip(TIMES, ITEMS, LABELS, strict=True)]


def write_log(file, lines, header="ts,item,label"):
    file.parent.mkdir(exist_ok=True)
    file.write_text("\n".join([header, *lines, ""]))


def train(folder, *arguments, out="out.parquet", source=(), **keys):
    job = {
        "job": "shop",
        "source": {"format": "csv", "path": "logs", **dict(source)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "label"},
        "features": [{"name": "item", "kind": "categorical"}],
        "model": {"kind": "logistic"},
        "train": {"batch_size": 16},
    } | keys
    (folder / "job.yaml").write_text(json.dumps({k: v for k, v in job.items() if v is not None}))
    options = ["--no-report", "--quiet", "--json", folder / "found.json"]
    return run("train", folder / "job.yaml", *options, "--predictions", folder / out, *arguments)


def trained(folder, *arguments, out="out.parquet", **keys):
    result = train(folder, *arguments, out=out, **keys)
    assert result.exit_code == 0, result.output
    read = pq.read_table if out.endswith(".parquet") else pyarrow.csv.read_csv
    return read(folder / out).to_pydict(), json.loads((folder / "found.json").read_text())


def log_loss(probabilities, labels):
    p = np.array(probabilities, float)
    return pytest.approx(-np.log(np.where(labels, p, 1 - p)).mean(), abs=1e-5)


def test_rows_keep_the_file_order_when_training_sorts_and_repeats_it(tmp_path):
    order = np.random.default_rng(1).permutation(N)
    lines = [LINES[at] for at in order]
    write_log(tmp_path / "logs/a.csv", ["one,two", *lines[:5], f"{TIMES[9]},i1,maybe", *lines[5:]])
    rows, found = trained(tmp_path, source={"order_by": "ts"}, train={"passes": 2})
    assert list(rows) == ["record", "probability", "rejected"]
    assert rows["record"] == list(range(N + 2))
    assert [at for at, reason in enumerate(rows["rejected"]) if reason] == [0, 6]
    assert rows["probability"][0] is rows["probability"][6] is None
    assert found["log_loss"] == log_loss(np.delete(rows["probability"], [0, 6]), LABELS[order])


def test_each_file_is_numbered_from_zero_with_several_workers(tmp_path):
    write_log(tmp_path / "logs/day-2.csv", LINES[::2])
    write_log(tmp_path / "logs/day-10.csv", LINES[1::2])
    rows, found = trained(
        tmp_path, out="new/out.csv", train={"workers": 2, "active_workers": "all", "batch_size": 16}
    )
    assert rows["partition"] == ["day-2.csv"] * (N // 2) + ["day-10.csv"] * (N // 2)
    assert rows["record"] == [*range(N // 2)] * 2
    assert found["log_loss"] == log_loss(rows["probability"], np.append(LABELS[::2], LABELS[1::2]))


def test_items_keep_their_list_index_when_negatives_are_sampled(tmp_path):
    write_log(tmp_path / "logs/a.csv", [f"{ts},a|b|c,c" for ts in TIMES], "ts,shown,clicked")
    explode = {"columns": {"item": "shown"}, "separator": "|", "positive_in": "clicked"}
    rows, found = trained(tmp_path, explode=explode, label=None, negatives={"keep": 0.3})
    assert list(rows) == ["record", "item", "probability", "rejected"]
    assert len(rows["item"]) == found["examples"] < 2 * N
    assert rows["item"].count(2) == N


def test_generated_negatives_have_no_output_row(tmp_path):
    write_log(tmp_path / "logs/a.csv", [line[:-2] for line in LINES], "ts,item")
    rows, _ = trained(tmp_path, label=None, negatives={"draw": {"columns": ["item"]}})
    assert rows["record"] == list(range(N))


def test_a_resumed_run_writes_the_remaining_records_to_another_file(tmp_path):
    write_log(tmp_path / "logs/a.csv", LINES[:400])
    keys = {"store": {"url": "store"}, "source": {"order_by": "ts"}}
    first, _ = trained(tmp_path, **keys)
    write_log(tmp_path / "logs/a.csv", [*LINES[:400], *LINES[:399:-1]])
    assert train(tmp_path, **keys).exit_code == 2
    assert pq.read_table(tmp_path / "out.parquet").to_pydict() == first
    rest, found = trained(tmp_path, out="rest.parquet", **keys)
    assert rest["record"] == list(range(400, N))
    both = first["probability"] + rest["probability"][::-1]
    assert found["log_loss"] == log_loss(both, LABELS)


@pytest.mark.parametrize(
    ("out", "arguments", "message"),
    [
        ("out.txt", (), ".parquet"),
        ("logs/out.csv", (), "elsewhere"),
        ("out.csv", ("--cluster", "auto"), "workers"),
    ],
)
def test_unusable_options_are_rejected_before_training(tmp_path, out, arguments, message):
    write_log(tmp_path / "logs/a.csv", LINES)
    result = train(tmp_path, *arguments, out=out)
    assert (result.exit_code, message in result.output) == (2, True), result.output
    assert not (tmp_path / "found.json").exists()
