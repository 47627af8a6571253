"""A job file is enough to train on a log of impressions."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]
LOG = ROOT / "examples" / "data" / "headlines.jsonl"
PAGES = [json.loads(line) for line in LOG.read_text(encoding="utf-8").splitlines()]
LISTS = ("shown", "sections", "clicked")
METRICS = (
    "examples",
    "auc",
    "log_loss",
    "impressions",
    "impressions_mixed",
    "gauc",
    "ndcg@10",
    "mrr",
)
EXPLODE = {
    "columns": {"headline": "shown", "section": "sections"},
    "positive_in": "clicked",
    "position": "position",
}


def job(folder: Path, reads: dict[str, Any], **changes: Any) -> Path:
    names = ("reader", "headline", "section", "position")
    text = {
        "job": "pages",
        "source": reads,
        "event_time": {"column": "at", "unit": "iso"},
        "explode": EXPLODE,
        "features": [{"name": name, "kind": "categorical"} for name in names],
        "model": {"kind": "logistic"},
        "train": {"batch_size": 32, "metrics": {"window": "1d"}},
        "serve": {"listen": "127.0.0.1:0", "sync_interval": "50ms"},
        "admin": None,
        **changes,
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps({k: v for k, v in text.items() if v != "absent"}), encoding="utf-8")
    return file


def trained(file: Path, *arguments: str) -> dict[str, Any]:
    out = file.parent / "figures.json"
    result = CliRunner().invoke(app, ["train", str(file), "--json", str(out), *arguments])
    assert result.exit_code == 0, result.output
    found: dict[str, Any] = json.loads(out.read_text(encoding="utf-8"))
    return found


def write_csv(file: Path, rows: list[dict[str, Any]]) -> None:
    with file.open("w", newline="", encoding="utf-8") as out:
        writer = csv.DictWriter(out, rows[0])
        writer.writeheader()
        writer.writerows(rows)


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    folder = tmp_path_factory.mktemp("jsonl")
    return trained(job(folder, {"format": "jsonl", "path": str(LOG)}))


def test_headlines_example_reports_per_impression_ranking_metrics(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    file = ROOT / "examples" / "headlines.yaml"
    result = CliRunner().invoke(app, ["train", str(file), "--json", str(out)])
    assert result.exit_code == 0, result.output
    assert "GAUC" in result.output
    assert "NDCG@10" in result.output
    found = json.loads(out.read_text(encoding="utf-8"))
    assert found["impressions"] == len(PAGES)
    assert found["examples"] == sum(len(page["shown"]) for page in PAGES)
    assert found["gauc"] > 0.65
    assert sum(window["impressions"] for window in found["windows"]) == len(PAGES)


def test_delimited_strings_and_list_columns_are_equivalent(
    tmp_path: Path, expected: dict[str, Any]
) -> None:
    texts = [{**page, **{name: "|".join(page[name]) for name in LISTS}} for page in PAGES]
    write_csv(tmp_path / "log.csv", texts)
    pq.write_table(pa.Table.from_pylist(PAGES), tmp_path / "log.parquet")
    for source, explode in (
        ({"format": "csv", "path": "log.csv"}, {**EXPLODE, "separator": "|"}),
        ({"format": "parquet", "path": "log.parquet"}, EXPLODE),
    ):
        found = trained(job(tmp_path, source, explode=explode))
        assert {name: found[name] for name in METRICS} == {name: expected[name] for name in METRICS}
        assert found["windows"] == expected["windows"]


def test_flat_log_is_grouped_into_impressions_by_a_column(tmp_path: Path) -> None:
    flat = [
        {
            "at": page["at"],
            "page": number,
            "reader": page["reader"],
            "headline": headline,
            "section": section,
            "position": position,
            "clicked": int(headline in page["clicked"]),
        }
        for number, page in enumerate(PAGES)
        for position, (headline, section) in enumerate(
            zip(page["shown"], page["sections"], strict=True)
        )
    ]
    write_csv(tmp_path / "flat.csv", flat)
    found = trained(
        job(
            tmp_path,
            {"format": "csv", "path": "flat.csv"},
            explode="absent",
            label={"column": "clicked"},
            train={"batch_size": 32, "metrics": {"impression": "page", "ndcg_at": 3}},
        )
    )
    alone = trained(
        job(
            tmp_path,
            {"format": "jsonl", "path": str(LOG)},
            train={"batch_size": 32, "metrics": {"ndcg_at": 3}},
        )
    )
    assert found["impressions"] == alone["impressions"] == len(PAGES)
    assert found["impressions_mixed"] == alone["impressions_mixed"]
    # Batches are cut elsewhere, so predictions differ a little.
    for name in ("gauc", "ndcg@3", "mrr"):
        assert found[name] == pytest.approx(alone[name], abs=0.03)


def test_interrupted_job_counts_every_impression_once(tmp_path: Path) -> None:
    source = {"format": "jsonl", "path": str(LOG)}
    file = job(tmp_path, source)
    store = str(tmp_path / "store")
    begun = trained(file, "--store", store, "--max-examples", "123")
    assert begun["impressions"] == 123
    ended = trained(file, "--store", store)
    assert ended["examples"] == sum(len(page["shown"]) for page in PAGES)
    assert ended["impressions"] == len(PAGES)
    assert ended["quarantined"] == 0


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"source": {"format": "csv", "path": "x.csv"}}, "explode: explode has no separator"),
        ({"label": {"column": "clicked"}}, "explode gives the column label"),
        ({"explode": {**EXPLODE, "positive_at": "at"}}, "set only one of positive_in"),
        ({"explode": {"columns": {"headline": "shown"}}}, "label: is missing"),
        ({"explode": {**EXPLODE, "position": "section"}}, "would be created twice"),
    ],
)
def test_invalid_impression_settings_are_rejected(
    tmp_path: Path, changes: dict[str, Any], words: str
) -> None:
    file = job(tmp_path, {"format": "jsonl", "path": str(LOG)}, **changes)
    with pytest.raises(JobFileError, match=words):
        resolve_plan(load_job(file))
