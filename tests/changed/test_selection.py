"""`make test-changed` finds the tests that a change can affect, and runs the most telling ones first."""

import subprocess
import sys

import pytest

from tests import run
from tests.changed.__main__ import describe_age, find_affected, unrun_edited_tests
from tests.changed.impact import Impact
from tests.changed.probes import instrument
from tests.changed.ranking import Ranking
from tests.changed.record import read_recording
from tests.changed.repository import ROOT, Change, Repository
from tests.changed.selection import OUT_OF_TIME, write_selection
from tests.changed.usage_map import Recorded, UsageMap, checksum
from tests.quick_tier import FILES
from tests.sessions import Session, run_in_turn, run_side_by_side

SOURCES = {
    "ps/kernels/sums.py": "@inlined\ndef one():\n    return 1\n\n@kernel\ndef add(x):\n    return x + one()\n",
    "ps/table.py": """
from trilith.ps.kernels import sums
LIMIT = 3

class Table:
    size: int = 5
    def grow(self):  # by one row
        return sums.add(self.size)
    def is_full(self):
        'Return whether no row fits.'
        return self.size > LIMIT
""",
    "worker/loop.py": "LIMIT = 4\ndef run():\n    return LIMIT, 'rows', open('defaults.yaml')\n",
    "tests/ps/test_table.py": """
from trilith.ps.table import Table
def table():
    return Table()
def test_grow(table): ...
def test_full(): ...
""",
    "tests/test_rules.py": "class Machine: pass\nTestRules = Machine.TestCase\n",
    "tests/e2e/test_job.py": "def test_job(): ...\ndef test_page(): ...\n",
}
GROW, FULL = "tests/ps/test_table.py::test_grow", "tests/ps/test_table.py::test_full"
JOB, PAGE = "tests/e2e/test_job.py::test_job", "tests/e2e/test_job.py::test_page"
RULES = "tests/test_rules.py::TestRules::runTest"
QUICK = f"{FILES[1]}::test_any"
TESTS = {
    GROW: Recorded(2.0, ["ps/table.py::Table.grow"], needs_ray=False),
    FULL: Recorded(0.1, ["ps/table.py::Table.is_full"], needs_ray=False),
    JOB: Recorded(1.0, ["ps/table.py::Table.grow", "worker/loop.py::run"], needs_ray=True),
    f"{PAGE}[a]": Recorded(1.0, ["pages/a.md"], needs_ray=False),
    f"{PAGE}[b]": Recorded(1.0, ["pages/b.md"], needs_ray=False),
    RULES: Recorded(1.0, [], needs_ray=False),
    QUICK: Recorded(1.0, [], needs_ray=False),
}
USAGE = UsageMap.build(TESTS, {path: checksum(source) for path, source in SOURCES.items()})


def affected_by(path, old, new, **added):
    before = SOURCES.get(path, "")
    after = before.replace(old, new)
    assert after != before
    sources = SOURCES | added | ({path: after} if path.endswith(".py") else {})
    return set().union(*Impact(USAGE, sources).of(Change(path, before, after)).values())


@pytest.mark.parametrize(
    ("path", "old", "new", "expected"),
    [
        pytest.param("ps/table.py", "> LIMIT", ">= LIMIT", {FULL}, id="function"),
        pytest.param("ps/table.py", "by one row", "by a row", set(), id="comment"),
        pytest.param("ps/table.py", "no row", "nothing", set(), id="docstring"),
        pytest.param("ps/table.py", "no row", ">>> no row", {FULL}, id="doctest"),
        pytest.param("ps/table.py", "LIMIT = 3", "LIMIT = 2", {FULL}, id="constant"),
        pytest.param("ps/table.py", "int = 5", "int = 6", {GROW, FULL, JOB}, id="class"),
        pytest.param("ps/table.py", "LIMIT = 3", "LIMIT = 3\nf()", {GROW, FULL, JOB}, id="module"),
        pytest.param("ps/table.py", "ps.kernels import", "base import", {GROW, JOB}, id="import"),
        pytest.param("ps/table.py", "is_full", "is_big", {GROW, FULL, JOB}, id="unused method"),
        pytest.param("ps/kernels/sums.py", "return 1", "return 2", {GROW, JOB}, id="kernel"),
        pytest.param("tests/ps/test_table.py", "Table()", "Table(1)", {GROW}, id="fixture"),
        pytest.param("tests/ps/test_table.py", "full", "new", {FULL[:-4] + "new"}, id="new test"),
        pytest.param(
            "tests/ps/test_table.py", "Table\n", "Table, x\n", {GROW, FULL}, id="unused import"
        ),
        pytest.param("tests/ps/conftest.py", "", "def hook(): ...", {GROW, FULL}, id="hook"),
        pytest.param("tests/test_rules.py", "pass", "a = 1", {RULES}, id="state machine"),
        pytest.param("pages/a.md", "", "text", {f"{PAGE}[a]"}, id="page"),
        pytest.param("scripts/rows", "", "text", set(), id="file named by a plain word"),
        pytest.param("pages/c.md", "", "text", {PAGE}, id="new page"),
        pytest.param("examples/defaults.yaml", "", "a: 1", {JOB}, id="file named in the code"),
    ],
)
def test_change_affects_exactly_the_tests_that_use_it(path, old, new, expected):
    assert affected_by(path, old, new) == expected


def test_test_that_is_newer_than_the_map_is_found_by_its_imports():
    added = {"tests/test_new.py": "from trilith.worker import loop\ndef test_run(): loop.run()\n"}
    tests = affected_by("worker/loop.py", "return", "yield", **added)
    assert tests == {JOB, "tests/test_new.py::test_run"}


def test_map_is_called_old_once_many_files_have_changed():
    assert "make test-map" not in describe_age(USAGE, SOURCES)
    assert "make test-map" in describe_age(USAGE, SOURCES | {"new.py": "", "ps/table.py": ""})


def test_saved_map_has_the_recorded_tests(tmp_path):
    USAGE.save(tmp_path / "map.zip")
    assert UsageMap.load(tmp_path / "map.zip").tests() == TESTS


def test_near_test_runs_before_a_quicker_distant_one():
    ranking = Ranking(USAGE.seconds, SOURCES)
    affected = {"ps/table.py::Table.grow": {GROW, JOB}}
    assert ranking.select(affected, 10.0) == [GROW, JOB]
    assert ranking.select(affected, 2.5) == [GROW]


def test_change_with_many_tests_leaves_time_for_the_others():
    cases = {f"{GROW}[{number}]": 0.5 for number in range(100)}
    affected = {"ps/table.py::Table.grow": cases, "worker/loop.py::run": {JOB}}
    selected = Ranking(cases | {JOB: 3.0}, SOURCES).select(affected, 10.0)
    assert JOB in selected
    assert len(selected) == 13


@pytest.mark.system
def test_changes_include_commits_edits_and_new_files(tmp_path):
    def git(*arguments):
        author = ("-c", "user.name=test", "-c", "user.email=test@example.com")
        subprocess.run(["git", *author, *arguments], cwd=tmp_path, check=True, capture_output=True)

    git("init")
    (tmp_path / FILES[1]).parent.mkdir(parents=True)
    (tmp_path / FILES[1]).write_text("def test_any(): ...")
    for text in ("A = 1", "A = 2"):
        (tmp_path / "a.py").write_text(text)
        git("add", ".")
        git("commit", "-m", text)
    # The map knows no test for a.py, so the quick tests stand in.
    assert find_affected(Repository(tmp_path), USAGE, "HEAD~") == {"a.py::A": {QUICK}}
    (tmp_path / "a.py").unlink()
    (tmp_path / "b.txt").write_text("new")
    repository = Repository(tmp_path)
    assert repository.changes("HEAD") == [Change("a.py", "A = 2", ""), Change("b.txt", "", "new")]
    assert repository.changes("HEAD~..HEAD") == [Change("a.py", "A = 1", "A = 2")]
    assert repository.changes("HEAD~...HEAD") == repository.changes("HEAD~..HEAD")


@pytest.mark.system
def test_only_selected_tests_run_and_late_ones_are_reported(tmp_path):
    file = tmp_path / "test_some.py"
    file.write_text("def test_run(): ...\ndef test_late(): 1 / 0\ndef test_other(): 1 / 0\n")
    last_starts = {"test_some.py::test_run": sys.float_info.max, "test_some.py::test_late": 0}
    selection = write_selection(tmp_path / "selection.json", last_starts)
    [result] = run_in_turn([Session("tests", (*selection, f"--rootdir={tmp_path}", str(file)))])
    assert result.exit_code == 0
    assert [case.skip_reason for case in result.cases] == [None, OUT_OF_TIME]
    edited = {name: {name} for name in last_starts}
    assert unrun_edited_tests(edited, [result]) == ["test_some.py::test_late"]


@pytest.mark.system
def test_failed_session_fails_the_tier(tmp_path, monkeypatch, capsys):
    (tmp_path / "test_some.py").write_text("def test_bad(): 1 / 0\n")
    session = Session("some tests", (f"--rootdir={tmp_path}", str(tmp_path)))
    monkeypatch.setattr(run, "run_quick", lambda: run_side_by_side([], [session]))
    with pytest.raises(SystemExit) as exited:
        run.main("quick")
    assert exited.value.code
    assert "some tests: FAILED" in capsys.readouterr().out


@pytest.mark.system
def test_recording_counts_child_processes_data_files_and_shared_fixtures(tmp_path):
    (tmp_path / "test_some.py").write_text(f"""
import subprocess, sys, pytest
from tests import seeds

@pytest.fixture(scope="module")
def seed(): return seeds.seed_of(1)
def test_first(seed): ...
def test_second(seed): ...
def test_child(): subprocess.check_call([sys.executable, "-c", "from tests import seeds; seeds.seed_of(1)"])
def test_file(): open("{ROOT}/LICENSE").close()
def test_nothing(): ...
""")
    repository = Repository()
    repository.files = ["LICENSE", "tests/seeds.py"]
    with pytest.MonkeyPatch.context() as patch:
        for name, value in instrument(repository, tmp_path).items():
            patch.setenv(name, value)
        arguments = ("-p", "tests.changed.recorder", f"--rootdir={tmp_path}", str(tmp_path))
        assert run_in_turn([Session("tests", arguments)])[0].exit_code == 0
    probes = {
        name.partition("::")[2]: test.probes for name, test in read_recording(tmp_path).items()
    }
    seeded = {
        key: ["tests/seeds.py::seed_of"] for key in ("test_first", "test_second", "test_child")
    }
    assert probes == {**seeded, "test_file": ["LICENSE"], "test_nothing": []}
