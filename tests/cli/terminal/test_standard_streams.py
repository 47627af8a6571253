"""Whatever is behind standard output and error, a command goes on and ends in order."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

import pytest

from tests.e2e.jobs import write_job
from tests.e2e.processes import ROOT, start_command, start_with_descriptors

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from multiprocessing.process import BaseProcess
    from types import ModuleType

pytestmark = pytest.mark.system

RECORDS = 20_000
TRILITH, ADMIN = "trilith.cli", "trilith.cli.admin"
_DEADLINE_S = 120.0


def train(folder: Path, out: int | None, err: int | None) -> int:
    """Train a job over these descriptors; its exit code. The outcome is in outcome.json."""
    job = write_job(folder, source={"format": "synthetic", "records": RECORDS})
    process = start_with_descriptors(
        (0, out, err), TRILITH, "train", job, "--json", folder / "outcome.json"
    )
    return wait_for_exit(process)


def wait_for_exit(process: BaseProcess) -> int:
    """The exit code of a command."""
    process.join(_DEADLINE_S)
    process.kill()
    assert process.exitcode is not None
    return process.exitcode


def trained_examples(folder: Path) -> int:
    found: int = json.loads((folder / "outcome.json").read_text())["examples"]
    return found


def text_in(file: IO[str]) -> str:
    file.seek(0)
    return file.read()


@pytest.fixture
def said(tmp_path: Path) -> Iterator[IO[str]]:
    """A file for what a command says."""
    with (tmp_path / "said.txt").open("w+", encoding="utf-8") as file:
        yield file


def test_full_disk_on_the_output_stream_loses_only_the_output(
    tmp_path: Path, said: IO[str]
) -> None:
    with Path("/dev/full").open("w") as full:
        assert train(tmp_path, full.fileno(), said.fileno()) == 1
    errors = text_in(said)
    assert errors.endswith("cannot write to standard output: No space left on device\n")
    assert "Traceback" not in errors
    assert trained_examples(tmp_path) == RECORDS


def test_unwritable_metrics_give_a_one_line_error_after_training(
    tmp_path: Path, said: IO[str]
) -> None:
    (tmp_path / "outcome.json").symlink_to("/dev/full")
    with (tmp_path / "printed.txt").open("w+", encoding="utf-8") as printed:
        assert train(tmp_path, printed.fileno(), said.fileno()) == 1
        assert f"{RECORDS:,}" in text_in(printed)
    assert text_in(said).endswith("outcome.json could not be written: No space left on device\n")


@pytest.mark.parametrize("closed", ["output", "error"])
def test_closed_descriptor_loses_only_the_output(
    tmp_path: Path, said: IO[str], closed: str
) -> None:
    out, err = (None if closed == stream else said.fileno() for stream in ("output", "error"))
    assert (train(tmp_path, out, err), trained_examples(tmp_path)) == (0, RECORDS), text_in(said)


def test_training_completes_with_all_standard_streams_closed(tmp_path: Path) -> None:
    """Begun anew, as a shell does it: Python itself finds none."""
    job = write_job(tmp_path, source={"format": "synthetic", "records": RECORDS})
    command = ["train", job, "--json", tmp_path / "outcome.json"]
    shell = 'exec "$0" -m trilith "$@" >&- 2>&- <&-'
    done = subprocess.run(
        ["sh", "-c", shell, sys.executable, *command], cwd=ROOT, check=False, timeout=_DEADLINE_S
    )
    assert (done.returncode, trained_examples(tmp_path)) == (0, RECORDS)


def test_broken_pipe_does_not_stop_training(tmp_path: Path) -> None:
    job = write_job(tmp_path, source={"format": "synthetic", "records": RECORDS})
    reader, writer = os.pipe()
    process = start_with_descriptors(
        (0, writer, writer), TRILITH, "train", job, "--json", tmp_path / "outcome.json"
    )
    os.close(writer)
    with os.fdopen(reader) as text:
        text.readline()
    assert wait_for_exit(process) == 0
    assert trained_examples(tmp_path) == RECORDS


@pytest.mark.parametrize(
    "command",
    [
        [TRILITH, "train", "JOB", "--store", "STORE"],
        [TRILITH, "job", "validate", "JOB"],
        [ADMIN, "list", "-t", "STORE"],
        [ADMIN, "verify", "-t", "STORE"],
        [ADMIN, "inspect", "slot", "1", "-t", "STORE"],
        [ADMIN, "inspect", "fid", "1:é", "-t", "STORE"],
    ],
    ids=lambda command: " ".join(command[1:3]),
)
@pytest.mark.parametrize("on_terminal", [False, True], ids=["pipe", "terminal"])
def test_ascii_terminal_gets_only_ascii_characters(
    trained: Path, command: Sequence[str], on_terminal: bool
) -> None:
    places = {"JOB": str(trained / "job.yaml"), "STORE": str(trained / "store")}
    module, *arguments = (places.get(word, word) for word in command)
    reader, writer = pty.openpty() if on_terminal else os.pipe()
    terminal = {"PYTHONIOENCODING": "ascii", "TERM": "vt100", "COLUMNS": "200"}
    process = start_with_descriptors((0, writer, writer), module, *arguments, **terminal)
    os.close(writer)
    output = b""
    while piece := _read(reader):
        output += piece
    os.close(reader)
    assert wait_for_exit(process) == 0, output.decode(errors="replace")
    text = output.decode("ascii")
    assert "Traceback" not in text
    if on_terminal:
        assert not re.search(r"\\[xu]", text), text  # an escape would shift the columns


def test_an_ascii_pipe_keeps_different_ids_apart() -> None:
    program = (
        "from trilith.cli.terminal.standard_streams import run_command;"
        "run_command(lambda: print('zoë', 'zoé'))"
    )
    environment = os.environ | {"PYTHONIOENCODING": "ascii"}
    printed = subprocess.check_output([sys.executable, "-c", program], env=environment, timeout=60)
    assert printed == b"zo\\xeb zo\\xe9\n"


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with job.yaml and the store of its run."""
    folder: Path = tmp_path_factory.mktemp("ascii")
    job = write_job(folder, source={"format": "synthetic", "records": 2_000})
    assert (
        wait_for_exit(start_command(folder / "said", "train", job, "--store", folder / "store"))
        == 0
    )
    return folder


def _read(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, 1 << 16)
    except OSError:  # a terminal whose other end is closed
        return b""


class Interrupted:
    """A module during whose import somebody pressed Ctrl-C."""

    def __getattr__(self, name: str) -> object:
        raise KeyboardInterrupt


@pytest.mark.parametrize("command", ["trilith.cli", "trilith.cli.admin"])
def test_interrupt_during_startup_exits_like_any_other_interrupt(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, f"{command}.app", cast("ModuleType", Interrupted()))
    with pytest.raises(SystemExit) as ended:
        import_module(command).main()
    assert ended.value.code == 130
