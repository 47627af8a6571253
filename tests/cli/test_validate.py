"""trilith job validate sees what training will meet, wherever in the data it is."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given
from hypothesis import strategies as st
from typer.testing import CliRunner, Result

from tests.e2e.jobs import write_job
from trilith.cli.app import app
from trilith.job.data_notes.data_facts import SAMPLE_RECORDS, partitions_to_sample, sample_spans

if TYPE_CHECKING:
    from pathlib import Path

FEATURES: list[dict[str, Any]] = [
    {"name": "user", "kind": "categorical"},
    {"name": "price", "kind": "numeric", "missing": 0},
]
BEGIN_S = 1_700_000_000


def run(*arguments: object) -> Result:
    return CliRunner().invoke(app, [str(argument) for argument in arguments])


def write_log(file: Path, first: int, clicks: list[str]) -> None:
    """A record a second; every tenth has no price."""
    rows = [
        f"{BEGIN_S + first + i},u{i % 7},{'' if i % 10 == 0 else i % 50},{click}"
        for i, click in enumerate(clicks)
    ]
    file.write_text("\n".join(["ts,user,price,click", *rows]) + "\n")


def job_on(folder: Path, **changes: Any) -> Path:
    settings: dict[str, Any] = {
        "source": {"format": "csv", "path": "logs"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": FEATURES,
        "admin": "off",
        **changes,
    }
    return write_job(folder, **settings)


@pytest.mark.system
def test_wide_job_is_summarized_and_its_slow_features_are_named(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    write_log(tmp_path / "logs" / "day.csv", 0, ["1", "0"] * 20)
    lists = [
        {"name": f"list{n}", "kind": "multi_valued", "column": "user", "separator": "|"}
        for n in range(60)
    ]
    slow = lists[0] | {"name": "path", "separator": "::"}
    job = job_on(tmp_path, features=[*FEATURES, *lists, slow])
    text, reason = run("job", "validate", job).stdout, "no kernel handles the separator '::'"
    assert "list0 and 60 more" in text
    assert "list59" not in text
    assert f"path: slower in Predict requests, because {reason}" in text
    result = json.loads(run("job", "validate", job, "--json").stdout)
    assert result["general_path"] == {"path": reason}
    assert len(result["features"]) == 63


@pytest.mark.system
def test_the_data_is_described_from_its_first_record_to_its_last(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    for day in range(5):
        write_log(tmp_path / "logs" / f"day-{day}.csv", day * 86_400, ["1", "0", "0", "0"] * 50)
    result = run("job", "validate", job_on(tmp_path), "--json")
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)["data"]
    assert (found["partitions"], found["looked_at"], found["records"]) == (5, 3, 600)
    assert (found["examples"], found["positives"]) == (600, 150)
    assert found["first_us"] == BEGIN_S * 1_000_000
    assert found["last_us"] == (BEGIN_S + 4 * 86_400 + 199) * 1_000_000
    user, price = found["columns"]
    assert (user["missing"], user["distinct"]) == (0, 7)
    assert (price["missing"], price["least"], price["most"]) == (0.1, 1, 49)


@pytest.mark.slow
@pytest.mark.parametrize("place", [0, 1, 2])
def test_records_that_training_rejects_are_found_at_any_position(
    tmp_path: Path, place: int
) -> None:
    (tmp_path / "logs").mkdir()
    parts = [["1", "0"] * 1_000 for _ in range(3)]
    parts[place] = ["buy", "view"] * 1_000
    write_log(tmp_path / "logs" / "one.csv", 0, [click for part in parts for click in part])
    job = job_on(tmp_path)
    reported = [run("job", "validate", job), run("train", job, "--plain")]
    for result in reported:
        assert result.exit_code == 5
        assert "2,000 of 6,000 records cannot be used" in result.output
    assert "quarantined: 2,000 × label 'click' is not 0 and 1" in reported[0].output
    assert run("job", "validate", job, "--json").exit_code == 5


@pytest.mark.system
def test_files_with_another_name_pattern_are_also_sampled(tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    for day in range(9):
        write_log(tmp_path / "logs" / f"web-{day}.csv", day, ["1", "0"] * 50)
    write_log(tmp_path / "logs" / "app.csv", 0, ["?"] * 20)
    result = run("job", "validate", job_on(tmp_path))
    assert "quarantined: 20 × label 'click' is not 0 and 1" in result.output


def test_grouping_metrics_by_a_list_column_fails_validate_and_train(tmp_path: Path) -> None:
    columns = {"ts": [BEGIN_S] * 9, "user": ["a"] * 9, "price": [1] * 9, "click": [0] * 9}
    pq.write_table(pa.table({**columns, "tags": [["x"]] * 9}), tmp_path / "log.parquet")
    source = {"format": "parquet", "path": "log.parquet"}
    job = job_on(tmp_path, source=source, train={"metrics": {"group_by": ["tags"]}})
    for command in (["job", "validate"], ["train"]):
        result = run(*command, job)
        assert result.exit_code == 2
        assert "train.metrics.group_by: found tags, which holds lists" in result.output


@given(length=st.integers(0, 100_000), count=st.integers(3, 12))
def test_samples_span_the_data_without_overlap(length: int, count: int) -> None:
    spans = sample_spans(length, count)
    covered = [offset for begin, end in spans for offset in (begin, end)]
    assert covered == sorted(covered)
    assert all(0 < end - begin <= SAMPLE_RECORDS for begin, end in spans)
    assert sum(end - begin for begin, end in spans) == min(length, count * SAMPLE_RECORDS)
    assert not length or (covered[0], covered[-1]) == (0, length)


def test_first_middle_and_last_partition_of_each_kind_are_sampled() -> None:
    names = [*(f"web/{day}.csv@0123456789ab" for day in range(30)), "app.csv", "old.csv"]
    chosen = partitions_to_sample(names)
    assert chosen == [names[0], names[14], names[29], "app.csv", "old.csv"]


@pytest.mark.parametrize(("idle", "is_reported"), [("2s", True), ("10s", False), ("1m", False)])
def test_validate_warns_if_join_idle_is_too_short(
    tmp_path: Path, idle: str, *, is_reported: bool
) -> None:
    join = {"labels": {"click": {"window": "1m"}}, "idle": idle, "lateness": "2s"}
    source = {"format": "log", "path": "events/examples"}
    job = job_on(tmp_path, source=source, event_time={"column": "event_ts_us"}, join=join)
    result = run("job", "validate", job)
    assert result.exit_code == 0, result.output
    assert ("join.idle is 2 s" in result.output) == is_reported
