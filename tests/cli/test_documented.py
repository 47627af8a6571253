"""Run the examples in the documentation.

The test of a page runs the whole README or the first example of a tutorial or a guide, and then every other `$ trilith` command that uses a file of
examples/. It works in a temporary folder with a copy of examples/, and replaces the page's ports with free ones.

- A block whose first line is a comment with a file name is written to that file. Other Python blocks are executed, and must print
  the `text` block that follows them, if any.
- Each command after `$ ` must succeed; it is repeated while its error says to try again. `trilith serve` keeps running until the test ends or repeats that command.
- Metrics with four decimals in a table row of the shown output must match.
- `<!-- tested by FILE::TEST -->` names another test that covers the first example, for instance because it needs a cluster.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack, redirect_stdout
from functools import cache
from importlib.util import find_spec
from io import StringIO
from multiprocessing import forkserver
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml
from typer.testing import CliRunner

from scripts.build_site import first_example_end, is_tested_command
from tests.conditions import until
from tests.e2e.processes import start_with_descriptors
from tests.e2e.serving import serving
from tests.ports import free_port
from tests.test_docs import FENCE, PAGES, ROOT, assert_same_output, commands, text_of
from trilith.cli.admin.app import app as ps_admin
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.system

_APPS = {"trilith": app, "ps-admin": ps_admin}
_COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
_FILE_NAME = re.compile(r"# ([\w-]+\.\w+)\n")
_ADDRESS = re.compile(r"127\.0\.0\.1:(8\d{3})\b")
_ROW = re.compile(r"^│ (.+?) +│ +(0\.\d{4})[ │]", re.MULTILINE)
_TESTED_BY = re.compile(r"<!-- tested by (\S+)::(\w+) -->")
# This section has its own test, because `make test` runs the README without PyTorch.
_README_RANKER = re.compile(r"^## Bring your own ranker\n.*?(?=^## )", re.MULTILINE | re.DOTALL)
_STOP_SERVER: dict[tuple[object, ...], Callable[[], None]] = {}
_MANUAL = [page for page in PAGES if page.parent.name in ("tutorials", "guides")]


def steps(page: Path, text: str | None = None) -> list[tuple[str, str, str]]:
    """Return the steps of a page's test: ("file", name, text), ("python", code, shown output) or ("command", line, shown output).

    `text` selects a part of the page.
    """
    text = text or _README_RANKER.sub("", text_of(page))
    end = 0 if _TESTED_BY.search(text) else first_example_end(page, text)
    found = []
    for match in FENCE.finditer(text):
        _, language, block = match.groups()
        is_first = match.start() < end
        if is_first and (name := _FILE_NAME.match(block)):
            found.append(("file", name[1], block))
        elif is_first and language == "python":
            output = FENCE.match(text, match.end() + len("\n\n"))
            found.append(("python", block, output[3] if output and output[2] == "text" else ""))
        else:
            typed = _COMMAND.findall(block.replace("\\\n", " "))
            found += [
                ("command", line, shown)
                for line, shown in typed
                if is_first or is_tested_command(line)
            ]
    return found


def start_server(words: list[str], servers: ExitStack, *, is_forked: bool) -> None:
    if stop_earlier := _STOP_SERVER.get(command := (Path.cwd(), *words)):
        stop_earlier()
    log = Path(f"server-{len(list(Path().glob('server-*.log')))}.log")
    with log.open("w") as output:
        if is_forked:
            descriptors = (0, output.fileno(), output.fileno())
            server = start_with_descriptors(
                descriptors, "tests.cli.in_folder", Path.cwd(), *words[1:]
            )
            servers.callback(server.join)
        else:
            server = servers.enter_context(subprocess.Popen(words, stdout=output, stderr=output))
    servers.callback(server.kill)

    def has_exited() -> bool:
        return (server.exitcode if is_forked else server.poll()) is not None

    def stop() -> None:
        server.terminate()
        until(has_exited, "the server has stopped")

    _STOP_SERVER[command] = stop
    until(
        lambda: has_exited() or re.search(r"serving \S+ on ", log.read_text()),
        "the server has started",
    )
    assert not has_exited(), log.read_text()


def run(line: str, servers: ExitStack, patch: pytest.MonkeyPatch, *, forks: bool = False) -> str:
    """Run a command and return its output. Trilith's own commands run in this process, which saves their startup time."""
    words = shlex.split(os.path.expandvars(line), comments=True)
    if words[0] == "export":
        patch.setenv(*words[1].split("=", 1))
        return ""
    with patch.context() as once:
        while re.match(r"[A-Z_]+=", words[0]):
            once.setenv(*words.pop(0).split("=", 1))
        if words[:2] == ["trilith", "serve"]:
            start_server(words, servers, is_forked=forks)
            return ""
        if words[0] not in _APPS or {"|", ">", "&&"} & set(words):
            shell = ["bash", "-o", "pipefail", "-c", line]
            done = subprocess.run(shell, capture_output=True, text=True, timeout=120, check=False)
            assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
            return done.stdout
        if words[1] in ("compare", "tune"):  # same results, without starting more processes
            words += ["--processes", "1"]
        results = []

        def has_finished() -> bool:
            results.append(CliRunner().invoke(_APPS[words[0]], words[1:]))
            return results[-1].exit_code == 0 or "try again" not in results[-1].output.lower()

        until(has_finished, lambda: results[-1].output)
    assert results[-1].exit_code == 0, f"{line}\n{results[-1].output}"
    return results[-1].output


@pytest.mark.parametrize("page", [page for page in PAGES if steps(page)], ids=str)
def test_examples_on_each_doc_page_run(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if any("import torch" in text for _, _, text in steps(page)) and not find_spec("torch"):
        pytest.skip("needs the torch extra")
    # The README's server starts from the installed script. The others are forked, which saves their imports.
    forks = page != Path("README.md")
    if forks and any(subject.startswith("trilith serve") for _, subject, _ in steps(page)):
        # Later tests share the fork server, so it must not inherit this test's folder and environment.
        forkserver.ensure_running()
    port = cache(lambda _: free_port())

    def with_free_ports(text: str) -> str:
        return _ADDRESS.sub(lambda address: f"127.0.0.1:{port(address[1])}", text)

    for job in shutil.copytree(ROOT / "examples", tmp_path / "examples").glob("*.yaml"):
        job.write_text(with_free_ports(job.read_text()))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "160")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with ExitStack() as servers:
        for kind, subject, text in steps(page):
            if kind == "file":
                Path(subject).write_text(with_free_ports(text))
            elif kind == "python":
                with redirect_stdout(StringIO()) as output:
                    exec(with_free_ports(subject), {"__name__": "__main__"})  # noqa: S102
                if text:
                    assert_same_output(output.getvalue(), text)
                for saved in Path().glob("*/job.yaml"):  # a saved model uses the default port
                    if "\nserve:" not in (keys := saved.read_text()):
                        saved.write_text(
                            keys + with_free_ports("serve: {listen: 127.0.0.1:8500}\n")
                        )
            else:
                line = with_free_ports(subject)
                printed = _ROW.findall(run(line, servers, monkeypatch, forks=forks))
                if subject.startswith("trilith init") and (job := Path("job.yaml")).exists():
                    job.write_text(with_free_ports(job.read_text()))
                for name, shown in _ROW.findall(text):
                    # The last digit may differ on another CPU.
                    values = [float(value) for other, value in printed if other == name]
                    assert any(abs(value - float(shown)) < 2e-4 for value in values), name


@pytest.mark.parametrize("page", _MANUAL, ids=str)
def test_every_tutorial_and_guide_starts_with_a_tested_example(page: Path) -> None:
    text = text_of(page)
    if other := _TESTED_BY.search(text):
        assert f"def {other[2]}(" in text_of(Path(other[1]))
    else:
        example = text[: first_example_end(page, text)]
        assert re.search(r"^(\$ |```python\n(?!# \S+\n))", example, re.MULTILINE)


def test_the_readme_starts_with_python_and_its_output() -> None:
    kind, _, shown = steps(Path("README.md"))[0]
    assert kind == "python"
    assert shown.startswith("Better than the base-rate baseline")


def test_the_readme_test_includes_the_client_and_ps_admin() -> None:
    tested = "\n".join(subject for _, subject, _ in steps(Path("README.md")))
    for use in ("client.predict(", "ps-admin snapshot create", "ps-admin failover"):
        assert use in tested


def test_the_ranker_of_the_readme_learns_from_its_sequence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("torch", reason="needs the torch extra")
    [section] = _README_RANKER.findall(text_of(Path("README.md")))
    shutil.copytree(ROOT / "examples", tmp_path / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    for kind, subject, text in steps(Path("README.md"), section):
        if kind == "file":
            Path(subject).write_text(text)
        else:
            limit = " --max-examples 3000" if subject.startswith("trilith train") else ""
            printed = run(subject + limit, ExitStack(), monkeypatch)
    # Only the sequence reveals a user's taste, so a model that ignores it scores 0.5.
    [gauc] = [value for name, value in _ROW.findall(printed) if "GAUC" in name]
    assert float(gauc) > 0.6


def test_the_readme_shows_the_tested_loop_of_the_guide() -> None:
    [section] = _README_RANKER.findall(text_of(Path("README.md")))
    [loop] = (step for step in steps(Path("README.md"), section) if step[1] == "loop.py")
    assert loop in steps(Path("docs/guides/open-tables.md"))


def test_the_readme_has_the_ray_commands_of_the_cluster_config(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These commands need AWS, so only the job runs here. tests/e2e/ray_up/test_ray_up.py runs them on a local machine."""
    config = text_of(Path("cluster/config.yaml"))
    lines = re.findall(r"^ray .*", text_of(Path("README.md")), re.MULTILINE)
    assert [line.split()[1] for line in lines] == ["get-auth-token", "up", "exec", "down"]
    assert [line for line in lines if line not in config] == []

    jobs = ROOT / yaml.safe_load(config)["file_mounts"]["~/trilith/jobs"]
    shutil.copytree(jobs, tmp_path / "jobs")
    monkeypatch.chdir(tmp_path)
    on_head = shlex.split(lines[2])[-1]
    local = re.sub("~/trilith/|s3://| --cluster auto", "", on_head)
    run(f"{local} --max-examples 1000", ExitStack(), monkeypatch)
    assert list(Path("BUCKET/synthetic/commits").iterdir())


def test_first_job_serves_the_predict_requests_in_the_docs() -> None:
    job = ROOT / "examples" / "custom-csv.yaml"
    plan = resolve_plan(load_job(job, changes={("serve", "listen"): "127.0.0.1:0"}))
    pages = [page for page in PAGES if "trilith serve shop/job.yaml" not in text_of(page)]
    typed = [words for page in pages for _, *words in commands(page)]
    requested = [words for words in typed if words[:1] == ["predict"] and "127.0.0.1:8500" in words]
    assert requested
    with serving(plan) as run:
        for words in requested:
            ours = [run.addresses[0] if word == "127.0.0.1:8500" else word for word in words]
            result = CliRunner().invoke(app, ours)
            assert result.exit_code == 0, result.output
            assert "recipes@" in result.output
        [program] = re.findall(
            r"```python\n(.*?)```", text_of(Path("docs/tutorials/first-job.md")), re.DOTALL
        )
        exec(program.replace("127.0.0.1:8500", run.addresses[0]), {})  # noqa: S102
