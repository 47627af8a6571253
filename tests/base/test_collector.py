"""Skipping collections during imports and at exit leaks no garbage and loses no output."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

_PROGRAM = """
import gc, pathlib, sys, weakref
from trilith.base.collector import skip_needless_collections
skip_needless_collections()

class Cycle:
    def __init__(self):
        self.me = self

cycle = Cycle()
alive = weakref.ref(cycle)
from trilith.model.columns.computed import import_function
import_function("logging_user:note", pathlib.Path(sys.argv[1]))("kept")
del cycle
gc.collect()
assert alive() is None
"""
_USER = """
log = open(__file__ + ".log", "w")

def note(text):
    log.write(text)
"""


def test_cycles_are_collected_and_open_files_of_user_modules_are_flushed(tmp_path):
    (tmp_path / "logging_user.py").write_text(_USER)
    command = [sys.executable, "-c", _PROGRAM, tmp_path]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True)
    assert (tmp_path / "logging_user.py.log").read_text() == "kept"
