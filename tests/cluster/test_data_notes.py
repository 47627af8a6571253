"""What train and validate say of a job's data before anything is learned from it."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest
from typer.testing import CliRunner

from tests.cluster.jobs import write_job
from trilith.cluster.cli.app import app

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

HOUR_S = 3_600


def outputs(
    folder: Path, lines: list[str], event_time: dict[str, Any] | None = None, **source: Any
) -> list[str]:
    """What train and validate print of a log with the columns ts, user and click."""
    (folder / "log.csv").write_text("\n".join(["ts,user,click", *lines]) + "\n")
    job = write_job(
        folder,
        source={"format": "csv", "path": "log.csv", **source},
        event_time=event_time or {"column": "ts"},
        label={"column": "click"},
        features=[{"name": "user", "kind": "categorical"}],
        admin="off",
    )
    commands = (["job", "validate", str(job)], ["train", str(job), "--plain", "--no-report"])
    return [CliRunner().invoke(app, command).output for command in commands]


def records(n: int, time: str = "%Y-%m-%d %H:%M") -> list[str]:
    """A record an hour."""
    begin = datetime(2024, 1, 28, tzinfo=UTC).timestamp()
    moments = (datetime.fromtimestamp(begin + i * HOUR_S, UTC) for i in range(n))
    return [f"{when.strftime(time)},u{i % 7},{int(i % 3 == 0)}" for i, when in enumerate(moments)]


def test_a_log_with_its_newest_record_first_is_told_with_the_setting_that_sorts_it(
    tmp_path: Path,
) -> None:
    note = "has its newest record first: set source.order_by: ts"
    assert all(note in output for output in outputs(tmp_path, records(200)[::-1]))
    assert not any(note in output for output in outputs(tmp_path, records(200)))
    assert not any(note in each for each in outputs(tmp_path, records(200)[::-1], order_by="ts"))


def test_order_by_sorts_by_the_time_that_training_reads(tmp_path: Path) -> None:
    """Times of mails sort otherwise as text: the first letters are those of the day of the week."""
    in_order = records(200, "%a, %d %b %Y %H:%M:%S GMT")
    quoted = [f'"{line[:29]}"{line[29:]}' for line in in_order]
    (tmp_path / "log.csv").write_text("\n".join(["ts,user,click", *quoted]) + "\n")
    digests = []
    for lines in (quoted, sorted(quoted)):
        outputs(tmp_path, lines, order_by="ts")
        figures = tmp_path / "figures.json"
        command = ["train", str(tmp_path / "job.yaml"), "--quiet", "--digest", "--no-report"]
        result = CliRunner().invoke(app, [*command, "--json", str(figures)])
        assert result.exit_code == 0, result.output
        digests.append(json.loads(figures.read_text())["digest"])
    assert digests[0] == digests[1]


def test_ids_that_only_look_the_same_are_told(tmp_path: Path) -> None:
    lines = records(9)
    lines[1:3] = [lines[1].replace(",u", ", u"), lines[2].replace(",u", ",e\u0301")]
    for output in outputs(tmp_path, lines):
        assert "user has blanks around ' u1', which is another id than 'u1'" in output
        assert "user has accents as signs of their own" in output


def test_a_job_learns_from_the_files_of_a_delta_table_that_count(tmp_path: Path) -> None:
    """What looks at the first records must not list the folder for itself."""
    write_deltalake = pytest.importorskip(
        "deltalake", reason="needs trilith[delta]"
    ).write_deltalake
    rows = range(60)
    table = pa.table(
        {
            "id": [str(i) for i in rows],
            "ts": [1_710_406_800 + i for i in rows],
            "user": [f"u{i % 7}" for i in rows],
            "click": [i % 3 == 0 for i in rows],
        }
    )
    for _ in range(2):
        write_deltalake(str(tmp_path / "clicks"), table, mode="overwrite")
    job = write_job(
        tmp_path,
        source={"format": "parquet", "path": "clicks"},
        event_time={"column": "ts"},
        label={"column": "click"},
        features=[{"name": "user", "kind": "categorical"}],
        admin="off",
    )
    figures = tmp_path / "figures.json"
    for command in (["job", "validate", job], ["train", job, "--no-report", "--json", figures]):
        result = CliRunner().invoke(app, [str(part) for part in command])
        assert result.exit_code == 0, result.output
    assert json.loads(figures.read_text())["examples"] == len(rows)
