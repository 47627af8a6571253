"""The trilith command in this process: what it prints, writes and exits with."""

from __future__ import annotations

import gzip
import json
import re
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner, Result

from tests.e2e.jobs import write_job
from trilith.cli.app import app

if TYPE_CHECKING:
    from pathlib import Path

CSV_JOB: dict[str, Any] = {
    "source": {"format": "csv", "path": "clicks.csv"},
    "event_time": {"column": "at", "unit": "iso"},
    "label": {"column": "clicked"},
    "features": [
        {"name": "who", "kind": "categorical"},
        {"name": "tags", "kind": "multi_valued", "separator": ";"},
        {"name": "price", "kind": "numeric"},
    ],
}
GOOD_LINE = "2026-01-01T00:00:{:02d}Z,u{},a;b,1.5,{}"


def trilith(*arguments: object) -> Result:
    return CliRunner().invoke(app, [*map(str, arguments)])


def _lines(file: Path) -> list[str]:
    return file.read_text(encoding="utf-8").splitlines()


def write_csv(folder: Path, *extra: str) -> None:
    lines = ["at,who,tags,price,clicked"]
    lines += [GOOD_LINE.format(i, i % 7, i % 2) for i in range(60)]
    (folder / "clicks.csv").write_text("\n".join([*lines, *extra]) + "\n", encoding="utf-8")


def test_help_explains_exit_codes() -> None:
    result = trilith("--help")
    assert result.exit_code == 0
    for command in ("demo", "train", "serve", "predict", "job"):
        assert command in result.output
    assert "Exit codes" in result.output


@pytest.mark.system
def test_values_that_look_like_markup_are_printed_verbatim(tmp_path: Path) -> None:
    values = ("[/]", "[bold]", ":bug:")
    lines = ["at,[b] who,clicked", *(f"{i},{values[i % 3]},{i % 2}" for i in range(300))]
    (tmp_path / "clicks.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "clicks.csv"},
        event_time={"column": "at", "unit": "s"},
        label={"column": "clicked"},
        features=[{"name": "[b] who", "kind": "categorical"}],
        train={"metrics": {"group_by": ["[b] who"]}},
    )
    trained, validated = trilith("train", job, "--no-report"), trilith("job", "validate", job)
    assert (trained.exit_code, validated.exit_code) == (0, 0), trained.output + validated.output
    for value in (*values, "by [b] who"):
        assert value in trained.stdout
    assert "[b] who" in validated.stdout


@pytest.mark.system
def test_quiet_run_prints_only_its_result(tmp_path: Path) -> None:
    job = write_job(tmp_path, store={"url": str(tmp_path / "store")})
    for _ in range(2):  # the second resumes
        result = trilith("train", job, "--quiet")
        assert (result.exit_code, result.stderr) == (0, "")
        assert "2,000" in result.stdout


@pytest.mark.system
def test_train_writes_its_metrics(tmp_path: Path) -> None:
    out = tmp_path / "out" / "figures.json"
    job = write_job(tmp_path, train={"batch_size": 256, "metrics": {"group_by": ["device"]}})
    result = trilith("train", job, "--json", out, "--digest")
    assert result.exit_code == 0, result.output
    assert "progressive AUC" in result.output
    assert "end of stream" in result.output
    found = json.loads(out.read_text(encoding="utf-8"))
    assert found["job"] == "small"
    assert found["examples"] == 2_000
    assert 0.5 < found["auc"] < 1.0
    assert found["rows"] == found["rows_admitted"] - found["rows_expired"]
    assert found["quarantined"] == 0
    assert found["windows"]
    assert sum(group["examples"] for group in found["groups"]["device"].values()) == 2_000
    assert found["digest"] in result.output


@pytest.mark.system
def test_the_same_job_gives_the_same_digest(tmp_path: Path) -> None:
    def digest(**changes: Any) -> str:
        out = tmp_path / "figures.json"
        assert (
            trilith("train", write_job(tmp_path, **changes), "--json", out, "--digest").exit_code
            == 0
        )
        return str(json.loads(out.read_text(encoding="utf-8"))["digest"])

    assert digest() == digest()
    assert digest() != digest(source={"format": "synthetic", "records": 2_000, "seed": 2})


@pytest.mark.system
def test_max_examples_ends_the_stream_early(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    job = write_job(tmp_path)
    assert trilith("train", job, "--json", out, "--max-examples", 700).exit_code == 0
    assert json.loads(out.read_text(encoding="utf-8"))["examples"] == 700


@pytest.mark.system
def test_bad_records_are_counted_and_quarantined(tmp_path: Path) -> None:
    write_csv(
        tmp_path,
        "2026-01-01T00:01:00Z,u1,a,not a number,1",
        "2026-01-01T00:01:00Z,u1,a,1.0,maybe",
        "yesterday,u1,a,1.0,1",
        "too,few",
    )
    out = tmp_path / "figures.json"
    job = write_job(tmp_path, **CSV_JOB, train={"quarantine": "bad.jsonl"})
    result = trilith("train", job, "--json", out)
    assert result.exit_code == 0, result.output
    found = json.loads(out.read_text(encoding="utf-8"))
    assert (found["examples"], found["quarantined"]) == (60, 4)
    kept = [json.loads(line) for line in _lines(tmp_path / "bad.jsonl")]
    assert [entry["offset"] for entry in kept] == [60, 61, 62, 63]
    assert "not a number" in result.output


def test_invalid_job_file_exits_with_code_2(tmp_path: Path) -> None:
    result = trilith("train", write_job(tmp_path, model={"kind": "fmm"}))
    assert result.exit_code == 2
    assert "job.yaml:1: model.kind" in result.output
    assert "Traceback" not in result.output


def test_missing_column_is_reported(tmp_path: Path) -> None:
    write_csv(tmp_path)
    features = [{"name": "whom", "kind": "categorical"}]
    result = trilith("train", write_job(tmp_path, **{**CSV_JOB, "features": features}))
    assert result.exit_code == 2
    assert "features[whom]: no file has a column whom" in " ".join(result.output.split())
    checked = {**CSV_JOB, "guard": {"columns": {"whom": {"required": True}}}}
    result = trilith("job", "validate", write_job(tmp_path, **checked))
    assert "guard.columns.whom: no file has a column whom" in " ".join(result.output.split())


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"train": {"quarantine": "data/bad.jsonl"}}, "train.quarantine"),
        ({"store": {"url": "data/store"}}, "store.url"),
    ],
)
def test_job_does_not_write_into_its_data_folder(
    tmp_path: Path, changes: dict[str, Any], key: str
) -> None:
    """The next run would take what it finds there for events."""
    (tmp_path / "data").mkdir()
    write_csv(tmp_path / "data")
    source = {"format": "csv", "path": "data"}
    result = trilith("train", write_job(tmp_path, **{**CSV_JOB, "source": source}, **changes))
    assert result.exit_code == 2
    what = {"train.quarantine": "the quarantine file", "store.url": "the store"}[key]
    assert f"{key}: {what} is among the files that source reads" in " ".join(result.output.split())


@pytest.mark.system
def test_csv_with_spaces_after_commas_is_read(tmp_path: Path) -> None:
    (tmp_path / "d.csv").write_text("user, click\nann, 1\nbob, 0\n")
    settings = {"label": {"column": "click"}, "features": [{"name": "user", "kind": "categorical"}]}
    job = write_job(tmp_path, **settings, source={"format": "csv", "path": "d.csv"})
    assert "2 records are usable: 50.0% positive" in trilith("job", "validate", job).output


@pytest.mark.system
def test_feature_missing_from_all_records_exits_with_code_5(tmp_path: Path) -> None:
    features = [{"name": "tags", "kind": "categorical", "column": "item_tags"}]
    result = trilith("train", write_job(tmp_path, features=features))
    assert result.exit_code == 5
    assert "feature 'tags': 'item_tags' holds several values" in result.output
    assert "make the feature multi_valued" in result.output


def test_missing_source_exits_with_code_3(tmp_path: Path) -> None:
    result = trilith("train", write_job(tmp_path, **CSV_JOB))
    assert result.exit_code == 3
    assert "no such file or folder" in result.output


@pytest.mark.system
def test_source_failure_mid_stream_exits_with_code_3(tmp_path: Path) -> None:
    write_csv(tmp_path)
    whole = gzip.compress((tmp_path / "clicks.csv").read_bytes())
    (tmp_path / "clicks.csv.gz").write_bytes(whole[:-20])
    source = {"format": "csv", "path": "clicks.csv.gz"}
    result = trilith("train", write_job(tmp_path, **{**CSV_JOB, "source": source}))
    assert result.exit_code == 3
    assert "clicks.csv.gz" in result.output
    assert "progressive AUC" in result.output  # of what was learned before


@pytest.mark.system
def test_full_table_exits_with_code_1(tmp_path: Path) -> None:
    tables = {"default": {"capacity_rows": 10, "on_full": "error"}}
    result = trilith("train", write_job(tmp_path, tables=tables))
    assert result.exit_code == 1
    assert "raise its capacity_rows" in result.output


def test_usage_error_exits_with_code_2(tmp_path: Path) -> None:
    assert trilith("train").exit_code == 2
    assert trilith("train", write_job(tmp_path), "--max-examples", 0).exit_code == 2


@pytest.mark.system
def test_training_resumes_from_its_store(tmp_path: Path) -> None:
    def metrics(*arguments: object) -> dict[str, Any]:
        out = tmp_path / "figures.json"
        result = trilith("train", job, "--json", out, "--digest", *arguments)
        assert result.exit_code == 0, result.output
        messages.append(result.output)
        found: dict[str, Any] = json.loads(out.read_text(encoding="utf-8"))
        return found

    messages: list[str] = []
    job = write_job(tmp_path)
    whole = metrics()
    store = tmp_path / "store"
    part = metrics("--store", store, "--max-examples", 1_024)
    assert (part["examples"], part["examples_before"]) == (1_024, 0)
    found = metrics("--store", store)
    resumed = re.search(rf"resumed at epoch (\d+), 1,024 examples, from {store}", messages[-1])
    assert resumed is not None
    assert (found["examples"], found["examples_before"]) == (2_000, 1_024)
    for name in ("digest", "auc", "log_loss", "windows", "rows", "event_ts_us"):
        assert found[name] == whole[name], name
    # From an earlier checkpoint it comes to the same end.
    assert metrics("--store", store, "--from", resumed[1])["digest"] == whole["digest"]


@pytest.mark.system
def test_failure_to_resume_from_a_store_is_explained(tmp_path: Path) -> None:
    job, store = write_job(tmp_path, train={"batch_size": 250}), tmp_path / "store"
    assert trilith("train", job, "--from", 3).exit_code == 2
    assert trilith("train", job, "--reset", "default").exit_code == 2
    assert trilith("train", job, "--store", store, "--max-examples", 500).exit_code == 0
    missing = trilith("train", job, "--store", store, "--from", 99)
    assert missing.exit_code == 4
    assert "no checkpoint of epoch 99" in missing.output
    other = write_job(tmp_path, model={"kind": "fm", "dim": 4})
    changed = trilith("train", other, "--store", store)
    assert changed.exit_code == 2
    assert "table default: width is 5 in the job, 1 in the store" in changed.output
    assert "--reset NAME" in changed.output
    reset = trilith("train", other, "--store", store, "--reset", "default", "--reset", "linear")
    assert reset.exit_code == 0, reset.output
    assert f"from {store}, and reset default, linear" in reset.output
    for typo in ("nope", "default.99", "linear.1"):
        rejected = trilith("train", other, "--store", store, "--reset", typo)
        assert rejected.exit_code == 2
        assert f"cannot reset {typo!r}" in rejected.output
        assert (
            "default, default.1, default.2, floor, gains, item, linear, quantiles"
            in rejected.output
        )
    assert trilith("train", job, "--store", tmp_path / "new", "--reset", "nope").exit_code == 2
    elsewhere = trilith("train", job, "--store", "nosuch://bucket/store")
    assert elsewhere.exit_code == 2
    assert "Traceback" not in elsewhere.output


@pytest.mark.system
def test_no_kernel_is_compiled_if_startup_is_rejected(tmp_path: Path, monkeypatch: Any) -> None:
    from trilith.base.clock import SystemClock
    from trilith.job import warmup
    from trilith.ps.store.opening import open_location
    from trilith.ps.store.records.lease import acquire_lease
    from trilith.ps.store.records.lease_record import LeaseHolder

    store = tmp_path / "store"
    assert trilith("train", write_job(tmp_path), "--store", store).exit_code == 0
    compiled: list[object] = []
    monkeypatch.setattr(warmup, "warm_up", lambda *_: compiled.append(1))
    job = write_job(tmp_path)
    assert trilith("train", job, "--from", 3).exit_code == 2
    assert trilith("serve", job, "--reset", "default").exit_code == 2
    assert trilith("train", job, "--store", store, "--from", 99).exit_code == 4
    assert trilith("train", job, "--store", store, "--reset", "nope").exit_code == 2
    other = write_job(tmp_path, model={"kind": "fm", "dim": 4})
    assert trilith("serve", other, "--store", store).exit_code == 2
    holder = LeaseHolder.for_this_process("another job")
    with acquire_lease(open_location(str(store)), holder, clock=SystemClock(), lease_s=60.0):
        assert trilith("train", other, "--store", store).exit_code == 4
    assert compiled == []
    assert trilith("train", write_job(tmp_path), "--store", store).exit_code == 0
    assert compiled == [1]


@pytest.mark.system
def test_store_in_use_by_another_writer_exits_with_code_4(tmp_path: Path) -> None:
    from trilith.base.clock import SystemClock
    from trilith.ps.store.opening import open_location
    from trilith.ps.store.records.lease import acquire_lease
    from trilith.ps.store.records.lease_record import LeaseHolder

    job, store = write_job(tmp_path), tmp_path / "store"
    holder = LeaseHolder.for_this_process("another job")
    with acquire_lease(open_location(str(store)), holder, clock=SystemClock(), lease_s=60.0):
        result = trilith("train", job, "--store", store)
    assert result.exit_code == 4
    assert "is in use by another job" in result.output


@pytest.mark.system
def test_failed_save_exits_with_code_4(tmp_path: Path, monkeypatch: Any) -> None:
    from trilith.base.errors import StoreUnavailableError
    from trilith.ps.store.writer import StoreWriter

    def fail(*_: object) -> None:
        raise StoreUnavailableError("the disk is full; make room")

    monkeypatch.setattr(StoreWriter, "commit", fail)
    result = trilith("train", write_job(tmp_path), "--store", tmp_path / "store")
    assert result.exit_code == 4
    assert "the disk is full" in result.output
    assert "progressive AUC" in result.output  # it has been learned, and is told


@pytest.mark.system
def test_validate_shows_the_resolved_job(tmp_path: Path) -> None:
    write_csv(tmp_path, "yesterday,u1,a,1.0,1")
    result = trilith("job", "validate", write_job(tmp_path, **CSV_JOB))
    assert result.exit_code == 0, result.output
    for part in ("who", "multi_valued", "dense", "table default", "bytes per row", "linear"):
        assert part in result.output
    assert "61 records, all read" in result.output
    assert "60 records are usable" in result.output
    assert "quarantined: 1 × event time" in result.output


def test_validate_accepts_a_closed_loop_without_events_yet(tmp_path: Path) -> None:
    """Its stream is there with the first events; one that others write is missed."""
    loop = {
        "events": {"path": "events"},
        "join": {"labels": {"click": {"window": "10m"}}},
        "source": {"format": "log", "path": "events/examples"},
        "label": {"column": "click"},
    }
    result = trilith("job", "validate", write_job(tmp_path, **loop))
    assert result.exit_code == 0, result.output
    assert "none yet" in result.output
    assert not (tmp_path / "events").exists()
    loop["source"] = {"format": "log", "path": "other/examples"}
    loop["events"] = {"path": "events", "other_streams": ["examples"]}
    result = trilith("job", "validate", write_job(tmp_path, **loop))
    assert result.exit_code == 3
    assert "holds no log" in result.output


def test_validate_can_run_without_the_data(tmp_path: Path) -> None:
    job = write_job(tmp_path, **CSV_JOB)
    assert trilith("job", "validate", job, "--no-data").exit_code == 0
    result = trilith("job", "validate", job)
    assert result.exit_code == 3
    assert "table default" in result.output


def test_schema_includes_every_section() -> None:
    result = trilith("job", "schema")
    assert result.exit_code == 0
    schema = json.loads(result.output)
    assert {"job", "source", "features", "model", "tables", "train", "serve"} <= set(
        schema["properties"]
    )
    assert schema["additionalProperties"] is False
