"""IDs and other text from the data cannot control the terminal."""

from __future__ import annotations

import csv
import io
import json
import logging
import os
import subprocess
import sys

import pytest
from rich.table import Table
from rich.text import Text

from tests.e2e.processes import start  # noqa: F401  # a fixture
from trilith.base.log_format import JsonFormatter
from trilith.base.terminal_text import escape_controls
from trilith.cli.terminal.console import make_console

# This sets the window's title, clears the screen in two encodings, overwrites the line, and reverses the rest.
ID = "\x1b]0;title\x07\x1b[2J\x9b2J\rx\u202egus"
CONTROLS = {"\x1b", "\x07", "\x9b", "\r", "\u202e"}


def test_escapes_keep_json_and_ordinary_text_intact():
    assert json.loads(escape_controls(json.dumps(ID, ensure_ascii=False))) == ID
    assert escape_controls("a\tb\r\nné 中\n") == "a\tb\r\nné 中\n"
    line = JsonFormatter().format(logging.makeLogRecord({"msg": ID}))
    assert json.loads(line)["message"] == ID
    assert not CONTROLS & set(line)


def test_console_escapes_text_but_keeps_its_own_styles(monkeypatch, capsys):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    table = Table("id", box=None, header_style=None)
    table.add_row(ID)
    make_console().print(table, Text(ID, "bold"), ID)

    printed = capsys.readouterr().out
    assert printed.count("\\u001b]0;title") == 3
    assert "\x1b[1m" in printed
    assert not CONTROLS & set(printed.replace("\x1b[1m", "").replace("\x1b[0m", ""))


PROGRAM = """
import logging, sys, typer, warnings
from trilith.cli.terminal.console import make_console
from trilith.cli.terminal.standard_streams import run_command

def command():
    text = sys.argv[1]
    print(text)
    typer.echo(text)
    typer.echo(text, err=True)
    logging.getLogger("library").warning(text)
    warnings.warn(text)
    with make_console(stderr=True).status("working"):
        make_console(stderr=True).print(text)
    raise RuntimeError(text)

run_command(command)
"""


@pytest.mark.system
@pytest.mark.parametrize("encoding", ["utf-8", "ascii"])
def test_every_way_to_print_is_escaped(encoding):
    environment = os.environ | {"PYTHONIOENCODING": encoding}
    command = [sys.executable, "-c", PROGRAM, ID]
    done = subprocess.run(command, env=environment, capture_output=True, timeout=60, check=False)
    printed = (done.stdout + done.stderr).decode()
    assert printed.count("\\u001b]0;title") == 7, printed
    assert not CONTROLS & set(printed)


@pytest.mark.system
def test_commands_escape_ids_in_tables_but_not_in_piped_data(tmp_path, start):  # noqa: F811
    user = ID.replace("\r", "")  # the test reads its pipes with universal newlines
    rows = [{"user": user if n % 2 else "anna", "click": n % 3 == 0} for n in range(400)]
    log = tmp_path / "log.jsonl"
    log.write_text("".join(json.dumps(row) + "\n" for row in rows))
    job = tmp_path / "job.yaml"
    keys = {
        "job": "shop",
        "source": {"format": "jsonl", "path": "log.jsonl"},
        "label": {"column": "click"},
        "features": [{"name": "user", "kind": "categorical", "keep_names": True}],
        "model": {"kind": "logistic"},
        "train": {"metrics": {"group_by": ["user"]}},
        "store": {"url": "store"},
    }
    job.write_text(json.dumps(keys))

    for arguments in (("train", job, "--no-report"), ("explain", job, "--slot", "user")):
        code, out, err = start(*arguments).end()
        assert code == 0, err
        assert "\\u001b]0;title" in out
        assert not CONTROLS & set(out + err)
    _, out, _ = start("score", job, log, "--keep", "user", "--out", "-").end()
    assert {row["user"] for row in csv.DictReader(io.StringIO(out))} == {user, "anna"}
