"""Commands destroy neither their inputs nor the files of other programs, even if a write fails."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.base.clock import ManualClock
from trilith.cli.app import app
from trilith.cli.demo import _prepare_output_folder
from trilith.cli.output_files import check_outputs, write_output
from trilith.cli.report_file import write_report_page
from trilith.cluster.errors import RunError
from trilith.ingest.log.streams import LogStreams
from trilith.ps.store.location import is_orphaned_temp_file
from trilith.tools.report.page import Page

INPUT = "is also an input"


def contents(folder: Path) -> dict[Path, str]:
    return {file: file.read_text() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("train job.yaml --json job.yaml", INPUT),
        ("train job.yaml --json data/a.csv", INPUT),
        ("train job.yaml --report link/a.csv", INPUT),
        ("train job.yaml --predictions link/a.csv", INPUT),
        ("train job.yaml --json new --report data/../new", "two outputs"),
        ("backtest job.yaml --out data/a.csv", INPUT),
        ("compare job.yaml --processes 1 --json data/a.csv", INPUT),
        ("score job.yaml b.csv --out data/a.csv", INPUT),
        ("score job.yaml b*.csv --out b.csv", INPUT),
        ("tune job.yaml --processes 1 --search model.dim=2..4", "is not from trilith tune"),
        ("demo --out results", "is not empty"),
        ("demo --out rejected", "is not empty"),
    ],
)
def test_a_command_rejects_an_output_that_would_destroy_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    write_job(tmp_path, source={"format": "csv", "path": "data/*.csv"}, label={"column": "y"})
    for name in (
        "data/a.csv",
        "b.csv",
        "job-tuned.yaml",
        "results/summary.json",
        "rejected/quarantine.jsonl",
    ):
        write_output(Path(name), "mine")
    Path("link").symlink_to("data")
    before = contents(tmp_path)
    result = CliRunner().invoke(app, command.split())
    assert message in " ".join(result.output.replace("│", " ").split())
    assert (result.exit_code, contents(tmp_path)) == (2, before)
    check_outputs(Path("job.yaml"), Path("b.csv"), Path("/dev/null"), Path("/dev/null"))


def test_failed_write_leaves_the_old_file_intact(tmp_path: Path, monkeypatch) -> None:
    def fill_disk(path: Path, *_, **__) -> None:
        path.write_bytes(b"ne")
        raise OSError(errno.ENOSPC, "No space left on device")

    write_output(tmp_path / "out", "old")
    monkeypatch.setattr(Path, "write_text", fill_disk)
    with pytest.raises(RunError, match="No space left"):
        write_output(tmp_path / "out", "new")
    assert contents(tmp_path) == {tmp_path / "out": "old"}


def test_an_output_keeps_its_link_and_permissions(tmp_path: Path) -> None:
    file, link = tmp_path / "file", tmp_path / "link"
    file.touch(0o600)
    link.symlink_to(file)
    write_output(link, "new")
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("new", 0o600)


def test_report_overwrites_only_a_report_or_an_explicit_output_file(tmp_path: Path) -> None:
    file = tmp_path / "report.html"
    file.write_text("<title>mine<")
    for title, named, found in [("a", None, "mine"), ("b", file, "b"), ("c", None, "c")]:
        write_report_page(Page(title, "", tiles=(), plots=(), metrics=()), named, file)
        assert f"<title>{found}<" in file.read_text()
    (tmp_path / "summary.json").write_text('{"oracle_auc": 0.8}')
    _prepare_output_folder(tmp_path)


def test_logs_and_stores_delete_only_their_own_temporary_files(tmp_path: Path) -> None:
    for name in ("notes.new", f"{7:020}.new"):
        write_output(tmp_path / "clicks" / name, "text")
    with LogStreams(tmp_path, ManualClock(0)) as streams:
        streams.stream("clicks")
    assert [file.name for file in tmp_path.glob("clicks/*.new")] == ["notes.new"]
    assert is_orphaned_temp_file("blocks/a.tmp-1-2")
    assert not is_orphaned_temp_file("blocks/notes.tmp-copy")
