"""With TRILITH_LOG=json, every line that a command logs is an object."""

from __future__ import annotations

import io
import json
import logging
import sys
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.base.log_format import JsonFormatter
from trilith.cli.app import app

if TYPE_CHECKING:
    from pathlib import Path


def objects(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines()]


@pytest.mark.system
def test_progress_log_includes_all_metrics(tmp_path: Path) -> None:
    job = write_job(tmp_path, store={"url": "store"})
    result = CliRunner(env={"TRILITH_LOG": "json"}).invoke(app, ["train", str(job)])
    assert result.exit_code == 0, result.output
    reported = objects(result.stderr)
    assert all(entry["at"].endswith("+00:00") and entry["level"] == "info" for entry in reported)
    progress = [entry for entry in reported if entry["message"] == "progress"][-1]
    assert (progress["state"], progress["examples"], progress["store"]) == ("finished", 2_000, "ok")


def test_log_record_is_always_one_line() -> None:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(JsonFormatter())
    try:
        int("two\nlines")
    except ValueError:
        record = logging.LogRecord(
            "trilith.ps", logging.ERROR, __file__, 1, "%s failed", ("saving",), sys.exc_info()
        )
    handler.emit(record)
    [reported] = objects(stream.getvalue())
    assert (reported["level"], reported["logger"], reported["message"]) == (
        "error",
        "trilith.ps",
        "saving failed",
    )
    assert "ValueError: invalid literal" in reported["exception"]


def test_a_record_that_declines_its_exception_is_logged() -> None:
    record = logging.makeLogRecord({"msg": "retrying", "exc_info": False})
    [reported] = objects(JsonFormatter().format(record))
    assert reported["message"] == "retrying"
    assert "exception" not in reported
