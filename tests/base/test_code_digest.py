"""A digest changes with everything of the user's that a class computes with, and with nothing else."""

import sys
from types import ModuleType

import pytest

from trilith.base.code_digest import code_digest

CODE = """
from functools import cache

SCALE = 2
UNUSED = 3
FOLDER = "/srv/shop"
calls = 0
seen = {}

@cache
def helper(x, power=4):
    global calls
    calls += 1
    seen[x] = FOLDER
    return round(x**power * SCALE, ndigits=1)

class Base:
    offset = 5

class Ranker(Base):
    def forward(self, values):
        return [helper(x) + self.offset for x in values]
"""


def digest_of(code, monkeypatch):
    module = ModuleType("notebook_cell")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(code, vars(module))  # noqa: S102
    return code_digest("notebook_cell:Ranker")


@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("+ self", "- self", True),
        ("* SCALE", "/ SCALE", True),
        ("SCALE = 2", "SCALE = 7", True),
        ("power=4", "power=7", True),
        ("offset = 5", "offset = 7", True),
        ("ndigits", "places", True),
        ("UNUSED = 3", "UNUSED = 7", False),
        ("/srv/shop", "/home/shop", False),
        ("values):", "values):  # a comment\n        'A docstring.'\n", False),
        (" for x", "\n for x", False),
        ("in values]", "in values]\nRanker().forward([1, 2])", False),
    ],
)
def test_a_digest_changes_only_with_the_computation(monkeypatch, old, new, is_edit) -> None:
    assert old in CODE
    edited = digest_of(CODE.replace(old, new), monkeypatch)
    assert (edited != digest_of(CODE, monkeypatch)) == is_edit


@pytest.mark.parametrize("name", ["math:sqrt", "math:absent", "never_imported:convert"])
def test_only_imported_python_code_has_a_digest(name) -> None:
    assert code_digest(name) is None
