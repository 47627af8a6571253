"""trilith score through the command: every record a row, with the probability that Predict gives."""

from __future__ import annotations

import json
from datetime import datetime
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow.csv
import pyarrow.parquet as pq
import pytest

from tests.cluster.recipes import DATA, JOB, rows, run, train_store
from tests.e2e.processes import ROOT, Process, start
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

__all__ = ["start"]

HEADER, *RECORDS = DATA.read_text(encoding="utf-8").splitlines()


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return train_store(tmp_path_factory.mktemp("recipes"))


def run_score(store: Path, file: object, out: Path, *arguments: object) -> list[dict[str, Any]]:
    result = run("score", JOB, file, "--out", out, "--store", store, *arguments)
    assert result.exit_code == 0, result.output
    if out.suffix == ".csv":
        return rows(out)
    if out.suffix == ".jsonl":
        return [json.loads(line) for line in out.read_text(encoding="utf-8").splitlines()]
    found: list[dict[str, Any]] = pq.read_table(out).to_pylist()
    return found


def test_output_has_one_row_per_record_in_file_order(store: Path, tmp_path: Path) -> None:
    """Whatever is wrong with a record; those around it are predicted as if it were not there."""
    whole = run_score(store, DATA, tmp_path / "whole.csv", "--keep", "recipe")
    assert [row["record"] for row in whole] == [str(n) for n in range(len(RECORDS))]
    assert [row["recipe"] for row in whole] == [line.split(",")[2] for line in RECORDS]
    bad = [RECORDS[0], "2026-03-02T06:38:00+01:00,kai,r12,,long,phone,1", "one,two", RECORDS[1]]
    bad += ["yesterday,kai,r12,,45,phone,1", RECORDS[2]]
    (tmp_path / "bad.csv").write_text("\n".join([HEADER, *bad]), encoding="utf-8")
    found = run_score(store, tmp_path / "bad.csv", tmp_path / "scored.csv", "--keep", "recipe")
    assert [row["record"] for row in found] == list("012345")
    assert [found[n]["probability"] for n in (0, 3, 5)] == [row["probability"] for row in whole[:3]]
    reasons = [row["rejected"] for row in found]
    assert "'minutes' is not a number" in reasons[1]
    assert "field" in reasons[2]
    assert "'shown_at' is not a time" in reasons[4]
    assert [n for n, reason in enumerate(reasons) if not reason] == [0, 3, 5]
    assert [row["recipe"] for row in found[1:3]] == ["r12", ""]


def test_formats_carry_the_same_predictions(store: Path, tmp_path: Path) -> None:
    """Records as CSV, Parquet and JSON lines, and predictions likewise."""
    table = pyarrow.csv.read_csv(DATA)
    pq.write_table(table, tmp_path / "recipes.parquet")
    lines = [json.dumps(row, default=datetime.isoformat) for row in table.to_pylist()]
    (tmp_path / "recipes.jsonl").write_text("\n".join(lines), encoding="utf-8")
    of_csv = run_score(store, DATA, tmp_path / "csv.csv")
    expected = np.array([row["probability"] for row in of_csv], dtype=np.float32)
    for suffix in ("parquet", "jsonl"):
        out = tmp_path / f"scored.{suffix}"
        found = run_score(store, tmp_path / f"recipes.{suffix}", out)
        assert [row["record"] for row in found] == list(range(len(RECORDS)))
        assert all(row["rejected"] is None for row in found)
        values = np.array([row["probability"] for row in found], dtype=np.float32)
        np.testing.assert_array_equal(values, expected)


def test_server_and_store_give_the_same_scores(
    store: Path, tmp_path: Path, start: type[Process]
) -> None:
    """Through trilith score, and through a call of Predict, to a millionth."""
    server = start("serve", JOB, "--frozen", "--store", store, "--listen", "127.0.0.1:0", "--plain")
    target = server.wait_for(r"serving recipes on (\S+:\d+), frozen at epoch")[1]
    of_store = run_score(store, DATA, tmp_path / "store.csv")
    result = run("score", JOB, DATA, "--out", tmp_path / "served.csv", "--target", target)
    assert result.exit_code == 0, result.output
    served = rows(tmp_path / "served.csv")
    expected = [float(row["probability"]) for row in of_store]
    np.testing.assert_allclose([float(r["probability"]) for r in served], expected, atol=1e-6)
    record = rows(DATA)[7]
    at_us = int(datetime.fromisoformat(record["shown_at"]).timestamp() * 1e6)
    shown = {name: record[name] for name in ("recipe", "minutes")}
    shown_with = {**shown, "diets": record["diets"].split(";")}
    with PredictClient(target, timeout_s=60.0) as client:
        context = {name: record[name] for name in ("reader", "device")}
        response = client.predict(context, [shown_with], event_ts_us=at_us)
    assert abs(float(response.probabilities[0]) - expected[7]) <= 1e-6


def test_passthrough_columns_are_formula_escaped_only_in_csv(store: Path, tmp_path: Path) -> None:
    formulas = [
        "=1+1",
        "+size 8",
        "-50% sale",
        "@shop",
        "\t=1",
        "\r=1",
        " =1",
        "-1+1",
        "\uff1d1",
        '=A1&","',
    ]
    plain = ["-12.5", "-1e-07", "a=b", "two\rlines", "two\nlines", 'a "b"; c', "'quoted'"]
    record = rows(DATA)[0]
    lines = [json.dumps(record | {"=note": text}) for text in (*formulas, *plain)]
    (tmp_path / "new.jsonl").write_text("\n".join(lines), encoding="utf-8")
    found = run_score(store, tmp_path / "new.jsonl", tmp_path / "scored.csv", "--keep", "=note")
    assert [row["'=note"] for row in found] == [f"'{text}" for text in formulas] + plain
    found = run_score(store, tmp_path / "new.jsonl", tmp_path / "scored.jsonl", "--keep", "=note")
    assert [row["=note"] for row in found] == formulas + plain


def test_score_reads_stdin_and_writes_stdout(store: Path) -> None:
    records = "\n".join([HEADER, *RECORDS[:3]]).encode()
    result = run("score", JOB, "-", "--out", "-", "--store", store, stdin=records)
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[0] == "record,probability,rejected"
    assert len(result.stdout.splitlines()) == 4
    assert "3 predictions of 3 records" in result.stderr


def test_each_item_of_a_list_gets_its_own_output_row(tmp_path: Path) -> None:
    """What was clicked is not needed."""
    job = ROOT / "examples" / "headlines.yaml"
    store = tmp_path / "store"
    assert run("train", job, "--store", store, "--quiet").exit_code == 0
    page = {"at": "2026-03-02T06:38:00Z", "reader": "ada", "shown": ["n008", "n002"]}
    pages = [{**page, "sections": ["sport", "news"]}, {**page, "shown": [], "sections": []}, page]
    (tmp_path / "pages.jsonl").write_text("\n".join(map(json.dumps, pages)), encoding="utf-8")
    out = tmp_path / "scored.csv"
    result = run("score", job, tmp_path / "pages.jsonl", "--out", out, "--store", store)
    assert result.exit_code == 0, result.output
    found = rows(out)
    assert [(row["record"], row["item"]) for row in found] == [
        ("0", "0"), ("0", "1"), ("1", ""), ("2", "0"), ("2", "1"),
    ]  # fmt: skip
    assert "holds no items" in found[2]["rejected"]
    assert all(row["probability"] for row in (*found[:2], *found[3:]))


@pytest.mark.parametrize(
    ("header", "arguments", "code", "said"),
    [
        (HEADER.replace("minutes", "minuts"), (), 3, "no column minutes, did you mean minuts?"),
        (HEADER, ("--keep", "user"), 3, "no column user"),
        (HEADER, ("--keep", "probability"), 2, "would replace the output's own column"),
        (HEADER, ("--epoch", "7000"), 4, "no checkpoint '7000'"),
        (HEADER, ("--format", "xml"), 2, "csv, tsv, jsonl"),
    ],
)
def test_invalid_arguments_are_reported_and_nothing_is_written(
    store: Path, tmp_path: Path, header: str, arguments: tuple[str, ...], code: int, said: str
) -> None:
    (tmp_path / "new.csv").write_text(f"{header}\n{RECORDS[0]}\n", encoding="utf-8")
    out = tmp_path / "scored.csv"
    result = run("score", JOB, tmp_path / "new.csv", "--out", out, "--store", store, *arguments)
    assert result.exit_code == code, result.output
    assert said in " ".join(result.output.replace("│", " ").split())
    assert [file.name for file in tmp_path.iterdir()] == ["new.csv"]


def test_input_file_is_not_overwritten(store: Path, tmp_path: Path) -> None:
    file, link = tmp_path / "new.csv", tmp_path / "link.csv"
    file.write_text(f"{HEADER}\n{RECORDS[0]}\n", encoding="utf-8")
    link.symlink_to(file)
    for out in (file, link):
        result = run("score", JOB, file, "--out", out, "--store", store)
        assert result.exit_code == 2
        assert "is also an input" in " ".join(result.output.replace("│", " ").split())
    assert file.read_text(encoding="utf-8") == f"{HEADER}\n{RECORDS[0]}\n"


def test_file_without_a_usable_record_exits_with_code_5(store: Path, tmp_path: Path) -> None:
    (tmp_path / "new.csv").write_text(f"{HEADER}\n,,,,long,,\n", encoding="utf-8")
    out = tmp_path / "scored.csv"
    result = run("score", JOB, tmp_path / "new.csv", "--out", out, "--store", store)
    assert result.exit_code == 5
    assert len(rows(out)) == 1
