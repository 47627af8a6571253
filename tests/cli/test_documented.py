"""The commands of README.md and docs/ that name a file of examples/ do what the page shows."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from scripts.build_site import is_run
from tests.e2e.processes import ROOT
from tests.e2e.serving import serving
from tests.test_docs import PAGES, commands, text_of
from trilith.cli.app import app
from trilith.job import load_job, resolve

pytestmark = pytest.mark.system

_COMMAND = re.compile(r"^\$ trilith (.*examples/.*)\n((?:[^`$].*\n|\n)*)", re.MULTILINE)
_ROW = re.compile(r"^│ (.+?) +│ +(0\.\d{4})[ │]", re.MULTILINE)
_RUN = [
    (page, command, shown)
    for page in PAGES
    for command, shown in _COMMAND.findall(text_of(page))
    if is_run(f"trilith {command}")
]


@pytest.mark.parametrize(
    ("page", "command", "shown"), _RUN, ids=[f"{one[0].stem}: {one[1][:50]}" for one in _RUN]
)
def test_figures_come_out_as_shown(
    page: Path, command: str, shown: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last digit may be another on another processor."""
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "160")
    words = shlex.split(command, comments=True)
    if words[0] in ("compare", "tune"):  # to the same figures, without the start of others
        words += ["--processes", "1"]
    result = CliRunner().invoke(app, words)
    assert result.exit_code == 0, result.output
    printed = _ROW.findall(result.output)
    for name, figure in _ROW.findall(shown):
        figures = [float(its) for other, its in printed if other == name]
        assert min(abs(each - float(figure)) for each in figures) < 2e-4, name


def test_the_first_job_answers_what_pages_ask() -> None:
    job = ROOT / "examples" / "custom-csv.yaml"
    plan = resolve(load_job(job, changes={("serve", "listen"): "127.0.0.1:0"}))
    typed = [words for page in PAGES for _, *words in commands(page)]
    asked = [words for words in typed if words[:1] == ["predict"] and "127.0.0.1:8500" in words]
    assert asked
    with serving(plan) as run:
        for words in asked:
            ours = [run.addresses[0] if word == "127.0.0.1:8500" else word for word in words]
            result = CliRunner().invoke(app, ours)
            assert result.exit_code == 0, result.output
            assert "recipes@" in result.output
        [program] = re.findall(
            r"```python\n(.*?)```", text_of(Path("docs/first-job.md")), re.DOTALL
        )
        exec(program.replace("127.0.0.1:8500", run.addresses[0]), {})  # noqa: S102
