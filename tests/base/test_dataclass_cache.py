"""Dataclasses work the same with cached methods, whatever state the cache file is in."""

import dataclasses
import sys

import pytest

from trilith.base import dataclass_cache
from trilith.base.dataclass_cache import MethodCache


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that defines and checks a dataclass like a new process, and counts compilations."""
    monkeypatch.setattr(sys, "dont_write_bytecode", False)

    def run(default=1, file=tmp_path / "methods"):
        cache, compiled = MethodCache(file), []

        def count(*args, **options):
            compiled.append(args[0])
            return compile(*args, **options)

        with monkeypatch.context() as patch:
            patch.setattr(dataclasses, "exec", cache.run, raising=False)
            patch.setattr(dataclass_cache, "compile", count, raising=False)
            point = dataclasses.make_dataclass("Point", [("x", int, default)], frozen=True)
        cache.save()
        assert repr(point()) == f"Point(x={default})"
        assert point() == point(default) != point(-1)
        with pytest.raises(dataclasses.FrozenInstanceError):
            point().x = 2
        return len(compiled)

    return run


def test_a_later_start_compiles_nothing_and_sees_changed_defaults(start):
    assert start() > 0
    assert start(default=2) == 0


@pytest.mark.parametrize(
    "damage",
    [
        lambda _: b"",
        lambda data: data[:-9],
        lambda data: b"\0" + data[1:],
        lambda data: data + b"x",
    ],
)
def test_a_damaged_cache_is_replaced(start, tmp_path, damage):
    first, file = start(), tmp_path / "methods"
    file.write_bytes(damage(file.read_bytes()))
    assert (start(), start()) == (first, 0)


def test_nothing_is_written_where_python_would_write_no_bytecode(start, tmp_path, monkeypatch):
    start(file=tmp_path / "missing" / "methods")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    start()
    assert not list(tmp_path.iterdir())
