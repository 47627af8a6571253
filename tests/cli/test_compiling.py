"""Commands print "compiling" only while they compile."""

import signal

import pytest
from typer.testing import CliRunner

from tests.base.jit.test_compilation import compile_a_kernel
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from trilith.base.jit.compilation import notify_compile_started
from trilith.cli.app import app
from trilith.cli.reporter import open_reporter

pytestmark = pytest.mark.system

__all__ = ["start"]


@pytest.mark.parametrize(("quiet", "lines"), [(False, 1), (True, 0)])
def test_a_compilation_is_shown_once_it_starts(capsys, quiet, lines):
    with open_reporter("job", plain=True, quiet=quiet):
        assert not capsys.readouterr().err
        compile_a_kernel()
    assert capsys.readouterr().err.count("compiling kernel outer") == lines


@pytest.mark.parametrize(
    ("command", "lines"),
    [("score a.csv --out -", 1), ("explain --slot 1", 1), ("join", 1), ("join --quiet", 0)],
)
def test_commands_without_a_reporter_show_a_compilation_once(command, lines, monkeypatch):
    def compile_twice(_):
        notify_compile_started("one")
        notify_compile_started("two")
        raise SystemExit(0)

    monkeypatch.setattr("trilith.job.load_job", compile_twice)
    name, *options = command.split()
    result = CliRunner().invoke(app, [name, __file__, *options])
    assert (result.exit_code, result.stderr.count("compiling kernels")) == (0, lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        "train",
        "serve",
        "serve --frozen",
        "compare --vary train.batch_size=128,256 --processes 1",
        pytest.param("compare --vary train.batch_size=128,256", marks=pytest.mark.more),
        pytest.param("warm-up", marks=pytest.mark.more),
    ],
)
def test_cached_kernels_are_not_reported_as_compiling(start, tmp_path, command):
    name, *options = command.split()
    job = write_job(tmp_path, store={"url": "store"})
    if name in ("train", "compare"):
        options.append("--no-report")
    if "--frozen" in options:
        assert start("train", job, "--quiet", "--no-report").end()[0] == 0

    def output():
        process, before = start(name, job, "--plain", *options), ""
        while name == "serve" and "serving small on" not in before:
            before += process.wait_for(".*")[0]
        code, out, err = process.end(signal.SIGTERM if name == "serve" else None)
        assert code == 0, err
        return before + out + err

    # The first run may have to fill the cache.
    assert "compiling" not in output() or "compiling" not in output()
