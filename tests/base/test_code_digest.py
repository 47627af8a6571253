"""A digest changes with everything of the user's that a class computes with, and with nothing else."""

import sys
from types import ModuleType

import pytest

from trilith.base.code_digest import SCHEME, code_digest, container_digest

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

    def limits(self):
        class Limits:
            most = 9
        return Limits

class Ranker(Base):
    def forward(self, values):
        return [helper(x) + self.offset for x in values]
"""


def digest_of(code, monkeypatch, digest=code_digest):
    module = ModuleType("notebook_cell")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(code, vars(module))  # noqa: S102
    return digest("notebook_cell:Ranker")


@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("+ self", "- self", True),
        ("* SCALE", "/ SCALE", True),
        ("SCALE = 2", "SCALE = 7", True),
        ("power=4", "power=7", True),
        ("offset = 5", "offset = 7", True),
        ("ndigits", "places", True),
        ("most = 9", "most = 7", True),
        ("UNUSED = 3", "UNUSED = 7", False),
        ("offset = 5", "offset: int = 5", False),
        ("class Base:", "# a comment\nclass Base:", False),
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


CONTAINERS = """
SCALES = {"day": [1, 2], "night": None, "apply": abs, "folder": "/srv/shop"}
SCALES["all"] = SCALES
BLOCKED = {"a", "b"}
UNUSED = [3]
items = ["first"]
cache, calls, totals, aliased = {}, [], {"calls": 0, "sizes": []}, []

def record(log, x):
    log.append(x)

class Ranker:
    order = ([4, 5], 6)
    seen = set()

    def forward(self, x, weights=[7]):
        cache[SCALES["day"][x]] = x in BLOCKED
        calls.append(x.items() if x > 1 else x)
        totals["calls"] += 1
        totals["sizes"].append(x)
        self.seen.add(x)
        return x or record(aliased, x)
"""


@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("[1, 2]", "[2, 1]", True),
        ("None", "0", True),
        ("abs", "round", True),
        ('"b"', '"c"', True),
        ("[4, 5]", "[4]", True),
        ("[7]", "[8]", True),
        ("[3]", "[9]", False),
        ('"first"', '"second"', False),
        ('"a", "b"', '"b", "a"', False),
        ("/srv/shop", "/home/shop", False),
        ("(aliased, x)", "(aliased, x)\nRanker().forward(1)", False),
    ],
)
def test_a_container_digest_changes_only_with_settings(monkeypatch, old, new, is_edit) -> None:
    assert old in CONTAINERS
    edited = digest_of(CONTAINERS.replace(old, new), monkeypatch, container_digest)
    assert (edited != digest_of(CONTAINERS, monkeypatch, container_digest)) == is_edit


def test_a_container_that_changes_under_another_name_keeps_its_digest(monkeypatch) -> None:
    digest = digest_of(CONTAINERS, monkeypatch, container_digest)
    sys.modules["notebook_cell"].Ranker().forward(0)
    assert sys.modules["notebook_cell"].aliased == [0]
    assert container_digest("notebook_cell:Ranker") == digest


def test_a_container_that_changes_through_its_item_keeps_its_digest(monkeypatch) -> None:
    code = """
LOGS = {"train": ["start"]}

def Ranker(x):
    log = LOGS["train"]
    log.append(x)
"""
    digest = digest_of(code, monkeypatch, container_digest)
    sys.modules["notebook_cell"].Ranker(0)
    assert sys.modules["notebook_cell"].LOGS == {"train": ["start", 0]}
    assert container_digest("notebook_cell:Ranker") == digest


@pytest.mark.parametrize(
    ("one_line", "edited"),
    [
        ("return (a - b)", "return (b - a)"),
        ("c = a; return b", "c = a; return a"),
        ("(c, d) = divmod(a, b); return c", "(d, c) = divmod(a, b); return c"),
    ],
)
def test_a_digest_ignores_that_one_line_fuses_instructions(monkeypatch, one_line, edited) -> None:
    def digest(body):
        return digest_of(f"def Ranker(a, b):\n    {body}", monkeypatch)

    several_lines = one_line.replace("; ", "\n    ").replace(" - ", " -\n").replace(", ", ",\n")
    assert digest(several_lines) == digest(one_line) != digest(edited)


NEIGHBORS = """
CITIES = {number: {"size": number} for number in range(20)}
for city in CITIES.values():
    city["neighbors"] = list(CITIES.values())

def Ranker(number):
    return CITIES[number]["neighbors"]
"""


def test_containers_that_all_refer_to_each_other_have_a_digest(monkeypatch) -> None:
    # There are more than 10 ** 18 paths through these cities.
    digest = digest_of(NEIGHBORS, monkeypatch, container_digest)
    reordered = NEIGHBORS.replace("range(20)", "reversed(range(20))")
    reordered = reordered.replace("list(CITIES.values())", "[CITIES[n] for n in range(20)]")
    assert digest_of(reordered, monkeypatch, container_digest) == digest

    edited = NEIGHBORS.replace('"size": number', '"size": number + 1')
    assert digest_of(edited, monkeypatch, container_digest) != digest


OBJECTS = """
import re
from dataclasses import dataclass
from functools import partial

import numpy as np
import pyarrow as pa

EDGES = np.array([1.0, 2.0])
TABLES = {"names": np.array(["a", None]), "prices": pa.array([3]), "scale": lambda x: x * 4}
WORD = re.compile("[a-z]+")
UNUSED = np.array([5])
counts, totals = np.ones(2), np.zeros(2)

@dataclass
class Settings:
    limit: int
    calls: int = 0

    def clip(self, x):
        self.calls += 1
        return min(x, self.limit)

def scaler(factor):
    return lambda x: x * factor

SETTINGS = Settings(6)
scale = scaler(7)
rounded = partial(round, ndigits=8)

def Ranker(x):
    counts[0] += 1
    np.add.at(totals, 0, 1)
    return EDGES, TABLES, WORD, SETTINGS.clip(x), scale(x), rounded(x)
"""


@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("2.0]", "2.5]", True),
        ("[1.0, 2.0]", "[[1.0, 2.0]]", True),
        ('"a"', '"b"', True),
        ("[3]", "[9]", True),
        ("x * 4", "x * 9", True),
        ("a-z", "A-Z", True),
        ("Settings(6)", "Settings(9)", True),
        ("min(x", "max(x", True),
        ("scaler(7)", "scaler(9)", True),
        ("ndigits=8", "ndigits=9", True),
        ("[5]", "[9]", False),
        ("np.ones(2)", "np.ones(9)", False),
        ("2.0]", "2.0000000000000004]", False),
    ],
)
def test_a_digest_covers_arrays_objects_and_closures(monkeypatch, old, new, is_edit) -> None:
    assert old in OBJECTS
    edited = digest_of(OBJECTS.replace(old, new), monkeypatch, container_digest)
    assert (edited != digest_of(OBJECTS, monkeypatch, container_digest)) == is_edit


def test_a_digest_of_containers_changes_only_with_the_scheme(monkeypatch) -> None:
    digest = digest_of(CONTAINERS, monkeypatch, container_digest)
    assert (SCHEME.partition("/")[2], digest) == ("2", "ee227112f21785ed")


def test_running_code_that_changes_arrays_and_objects_keeps_its_digest(monkeypatch) -> None:
    digest = digest_of(OBJECTS, monkeypatch, container_digest)
    sys.modules["notebook_cell"].Ranker(1)
    assert container_digest("notebook_cell:Ranker") == digest


@pytest.mark.parametrize("edit", ["EDGES[0] = 3", "TABLES['new'] = 1"])
def test_an_edit_in_place_gives_the_digest_of_a_new_process(monkeypatch, edit) -> None:
    expected = digest_of(OBJECTS + edit, monkeypatch, container_digest)
    assert digest_of(OBJECTS, monkeypatch, container_digest) != expected

    exec(edit, vars(sys.modules["notebook_cell"]))  # noqa: S102
    assert container_digest("notebook_cell:Ranker") == expected
