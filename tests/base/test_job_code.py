"""The copy of a job's code: which files it has, and that processes import from it."""

from __future__ import annotations

import importlib
import inspect
import pickle
import shutil
import subprocess
import sys
from importlib import resources
from pathlib import Path

import pytest

from tests.own_code import own_modules, write_files
from trilith.base.job_code import installations
from trilith.base.job_code.collecting import collect_code
from trilith.base.job_code.files import Entry
from trilith.base.job_code.pinning import (
    import_entry,
    pin_code,
    pin_entries,
    pinned_code,
    read_source,
    unload_edited,
)

__all__ = ["own_modules"]

TEAM = {
    "team/__init__.py": "",
    "team/ranker.py": """
        import importlib, json, numpy, trilith.base.clock
        from typing import TYPE_CHECKING
        from . import layers
        from .parts.head import WIDTH

        if TYPE_CHECKING:
            import team_types

        def score():
            from team_lazy import BONUS
            from . import late
            return layers.DEPTH + WIDTH + BONUS + late.EXTRA

        def plugins(kind):
            return importlib.import_module("team_named"), importlib.import_module(f"team.kinds.{kind}")

        if __name__ == "__main__":
            import team_passwords
    """,
    "team/layers.py": "DEPTH = 1",
    "team/late.py": "EXTRA = 1000",
    "team/parts/head.py": "from ..layers import DEPTH\nWIDTH = 10",
    "team/kinds/__init__.py": "",
    "team/kinds/wide.py": "",
    "team/unused.py": "",
    "team/words.txt": "soup",
    "team_lazy.py": "BONUS = 100",
    "team_named.py": "",
    "team_types.py": "",
    "team_passwords.py": "TOKEN = 'secret'",
    "predict.token": "secret",
    "numpy/notes.txt": "a folder with the name of an installed package",
}


def team_entry(folder: Path) -> Entry:
    write_files(folder, TEAM)
    return Entry("team.ranker", str(folder))


def test_copy_has_exactly_the_local_files_that_the_module_may_import(tmp_path):
    code = collect_code(team_entry(tmp_path))

    assert set(code.by_module) == {
        *("team", "team.ranker", "team.layers", "team.late", "team.parts", "team.parts.head"),
        *("team.kinds", "team.kinds.wide", "team_lazy", "team_named"),
    }
    assert b"secret" not in pickle.dumps(code)
    assert "team" not in sys.modules


def test_hash_follows_the_imported_files_but_not_their_folder(tmp_path):
    first = collect_code(team_entry(tmp_path / "first"))
    entry = team_entry(tmp_path / "second")

    write_files(tmp_path / "second", {"team/unused.py": "EDITED = True"})
    assert collect_code(entry).hash == first.hash

    write_files(tmp_path / "second", {"team_lazy.py": "BONUS = 200"})
    assert collect_code(entry).hash != first.hash
    assert collect_code(entry).changed_modules(first) == ["team_lazy"]


@pytest.mark.parametrize(
    ("directory", "is_copied"),
    [("library", True), ("site-packages", False), ("target", False), ("editable/src", False)],
)
def test_modules_on_the_path_are_copied_unless_they_are_installed(
    tmp_path, monkeypatch, directory, is_copied
):
    files = {"job/team_main.py": "import team_shared", "target/team-1.dist-info/RECORD": ""}
    write_files(tmp_path, {**files, f"{directory}/team_shared.py": ""})
    monkeypatch.syspath_prepend(tmp_path / directory)
    monkeypatch.setattr(installations, "_editable_projects", lambda: [tmp_path / "editable"])

    code = collect_code(Entry("team_main", str(tmp_path / "job")))

    assert ("team_shared" in code.by_module) == is_copied


def test_modules_with_computed_names_are_copied_once_they_have_been_imported(tmp_path):
    source = """
        from importlib import import_module
        import_module("TEAM_EARLY".lower())
        def build():
            import_module("TEAM.LATE".lower())
    """
    write_files(tmp_path, {"team/__init__.py": source, "team/late.py": "", "team_early.py": ""})
    entry = Entry("team", str(tmp_path))

    import_entry(entry).build()

    assert set(pin_entries([entry]).by_module) == {"team", "team.late", "team_early"}


def test_edit_after_the_import_reaches_neither_later_imports_nor_the_copy(tmp_path):
    entry = team_entry(tmp_path)
    module = import_entry(entry)
    first_hash = pin_entries([entry]).hash

    write_files(tmp_path, {"team_lazy.py": "BONUS = 200", "team/late.py": "EXTRA = 2000"})

    assert module.score() == 1111
    assert pin_entries([entry]).hash == first_hash
    assert read_source(tmp_path / "team_lazy.py") == b"BONUS = 100"
    assert inspect.getsource(sys.modules["team_lazy"]) == "BONUS = 100\n"


@pytest.mark.system
@pytest.mark.parametrize("has_folder", [True, False])
def test_another_process_imports_the_copy_whatever_its_disk_has(tmp_path, has_folder):
    folder = tmp_path / "job"
    import_entry(team_entry(folder))
    write_files(folder, {"team/layers.py": "DEPTH = 22", "team_lazy.py": "BONUS = 2200"})
    if not has_folder:
        shutil.rmtree(folder)

    program = (
        "import pickle, sys\n"
        "from trilith.base.job_code.pinning import pin_code\n"
        "sys.path.insert(0, sys.argv[1])\n"
        "pin_code(pickle.load(sys.stdin.buffer))\n"
        "import team.ranker\n"
        "print(team.ranker.score())"
    )
    command = [sys.executable, "-c", program, str(folder)]
    output = subprocess.check_output(command, input=pickle.dumps(pinned_code()))

    assert output == b"1111\n"


def test_copy_finds_the_data_next_to_its_original(tmp_path):
    entry = team_entry(tmp_path)
    pin_code(collect_code(entry))

    module = import_entry(entry)

    assert Path(module.__file__).with_name("words.txt").read_text() == "soup"
    assert (resources.files("team") / "words.txt").read_text() == "soup"


def test_copy_finds_the_data_of_a_package_that_this_machine_has_elsewhere(tmp_path, monkeypatch):
    entry = team_entry(tmp_path / "laptop")
    code = collect_code(entry)
    (tmp_path / "laptop").rename(tmp_path / "server")
    write_files(tmp_path / "server", {"team/layers.py": "DEPTH = 22"})
    monkeypatch.syspath_prepend(tmp_path / "server")
    pin_code(code)

    module = import_entry(entry)

    assert module.score() == 1111
    assert Path(module.__file__).with_name("words.txt").read_text() == "soup"


def test_process_switches_between_two_versions_of_a_module(tmp_path):
    entry = team_entry(tmp_path)
    old = collect_code(entry)
    write_files(tmp_path, {"team/layers.py": "DEPTH = 2"})
    new = collect_code(entry)

    scores = []
    for code in (old, new, old):
        pin_code(code)
        scores.append(import_entry(entry).score())

    assert scores == [1111, 1112, 1111]


def test_reload_reads_the_edited_file(tmp_path, monkeypatch):
    write_files(tmp_path, {"team_cell.py": "VERSION = 1"})
    monkeypatch.syspath_prepend(tmp_path)
    entry = Entry("team_cell", str(tmp_path))
    module = import_entry(entry)

    write_files(tmp_path, {"team_cell.py": "VERSION = 22"})
    importlib.reload(module)

    assert import_entry(entry).VERSION == 22
    assert pinned_code().by_module["team_cell"].source == b"VERSION = 22"


def test_module_that_reloads_its_helper_still_gets_the_received_copy(tmp_path):
    source = "import importlib, team_helper\nVERSION = importlib.reload(team_helper).VERSION"
    write_files(tmp_path, {"team_cell.py": source, "team_helper.py": "VERSION = 1"})
    entry = Entry("team_cell", str(tmp_path))
    pin_code(collect_code(entry))

    write_files(tmp_path, {"team_helper.py": "VERSION = 22"})

    assert import_entry(entry).VERSION == 1


def test_package_without_an_init_file_is_imported_without_its_folder(tmp_path):
    files = {"team/ranker.py": "from team.layers import DEPTH", "team/layers.py": "DEPTH = 1"}
    write_files(tmp_path / "job", files)
    entry = Entry("team.ranker", str(tmp_path / "job"))
    import_entry(entry)
    code = pin_entries([entry])

    shutil.rmtree(tmp_path / "job")
    unload_edited([entry])
    assert "team.ranker" not in sys.modules
    pin_code(code)

    assert import_entry(entry).DEPTH == 1


def test_copy_omits_the_modules_that_the_program_had_imported_for_itself(tmp_path, monkeypatch):
    entry = team_entry(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("team.unused")

    import_entry(entry)

    assert "team.unused" not in pin_entries([entry]).by_module
