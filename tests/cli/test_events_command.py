"""trilith events: from files and standard input into streams, and back out."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from tests.ingest.log.logs import numbered, writer
from trilith.cli.app import app
from trilith.cli.exit_codes import Exit
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.log.retention import commit_offset

if TYPE_CHECKING:
    from pathlib import Path

    from typer.testing import Result


def call(*words: object, given: bytes | None = None) -> Result:
    return CliRunner().invoke(app, ["events", *map(str, words)], input=given)


def run_tail(folder: Path, *words: object) -> list[dict[str, object]]:
    result = call("tail", folder, *words)
    assert result.exit_code == 0, result.output
    return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.mark.system
def test_lines_of_standard_input_are_appended(tmp_path: Path) -> None:
    with EventsServer(tmp_path) as server:
        to = ("--stream", "clicks", "--target", server.address)
        lines = b'{"n": 0, "event_ts_us": 5}\n\n{"n": 1, "event_ts_us": 6}\n'
        result = call("append", "-", *to, given=lines)
        assert (result.exit_code, result.stderr) == (0, "clicks: 2 records appended\n")
        result = call("append", "-", *to, given=b'{"n": 2, "event_ts_us": 7}\n{"n": \n[]\n')
        assert result.exit_code == Exit.UNUSABLE
        assert 'record 1: not JSON: {"n":' in result.stderr
        assert "2 left out" in result.stderr
    assert run_tail(tmp_path / "clicks", "-n", 2) == [
        {"n": 1, "event_ts_us": 6},
        {"n": 2, "event_ts_us": 7},
    ]


@pytest.mark.system
def test_record_numbers_skip_blank_lines_and_objects_need_no_newlines(tmp_path: Path) -> None:
    with EventsServer(tmp_path) as server:
        to = ("--stream", "clicks", "--target", server.address)
        result = call("append", "-", *to, given=b'{"n": 0}\n\n\nbad\n')
        assert "record 1: not JSON: bad" in result.stderr
        result = call("append", "-", *to, given=b'{"n": 1}{"n": 2}{"n": 3}')
        assert (result.exit_code, result.stderr) == (0, "clicks: 3 records appended\n")


@pytest.mark.system
@pytest.mark.parametrize("name", ["clicks.csv", "clicks.jsonl"])
def test_files_of_any_format_are_appended(tmp_path: Path, name: str) -> None:
    text = {
        "clicks.csv": "a,event_ts_us\nx,5\n",
        "clicks.jsonl": '{"a": "x", "event_ts_us": "5"}\n',
    }
    (tmp_path / name).write_text(text[name])
    with EventsServer(tmp_path / "events") as server:
        result = call("append", tmp_path / name, "-s", "clicks", "-t", server.address)
    assert result.exit_code == 0, result.output
    assert run_tail(tmp_path / "events" / "clicks") == [{"a": "x", "event_ts_us": "5"}]


def test_status_shows_stream_offsets_and_consumers(tmp_path: Path) -> None:
    with writer(tmp_path / "clicks") as log:
        log.append(numbered(0, 12))
        commit_offset(tmp_path / "clicks", "job", 7)
        found = json.loads(call("status", tmp_path, "--json").stdout)
    assert found["clicks"].pop("bytes") > 0
    assert found == {"clicks": {"first": 0, "end": 12, "consumers": {"job": 7}}}
    assert "job from 7" in call("status", tmp_path).stdout


def test_missing_log_is_reported(tmp_path: Path) -> None:
    assert call("status", tmp_path).exit_code == Exit.SOURCE
    result = call("tail", tmp_path / "clicks")
    assert result.exit_code == Exit.SOURCE
    assert "holds no log" in result.stderr
    assert list(tmp_path.iterdir()) == []


def test_serve_fails_if_the_folder_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = call("serve", tmp_path / "file" / "events", "--listen", "127.0.0.1:0")
    assert result.exit_code == 2
    assert "cannot create the folder" in " ".join(result.output.replace("│", " ").split())
