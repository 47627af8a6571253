"""Identify the code of a user's class or function, to notice that it was edited.

The digest comes from the imported objects, because a notebook has no files, and a file may change after its import.
"""

from __future__ import annotations

import inspect
import sys
from contextlib import suppress
from operator import attrgetter
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

from xxhash import xxh3_64_hexdigest

from trilith.base.code_mutations import Mutations
from trilith.base.contents_hash import (
    CONTAINERS,
    Contents,
    has_contents,
    hash_contents,
    is_array,
    is_blank,
    is_constant,
)
from trilith.base.instructions import plain_instructions

_ASSIGNMENTS = ("STORE_GLOBAL", "STORE_ATTR")

_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME")

# Only digests with the same scheme are comparable. Raise the number whenever unchanged code would get another digest.
SCHEME = f"{sys.implementation.cache_tag}/2"

# A job needs its digests about ten times as it starts, so a larger value is hashed only once.
_MOST_REREAD_ENTRIES = 100_000


class _FirstContents(NamedTuple):
    """A value, with its hash when this process first saw it. If `is_frozen`, that hash stays valid."""

    value: object
    contents: Contents
    is_frozen: bool


# By the value's id(). Each entry holds its value, so that no other object can get that ID.
_first_contents: dict[int, _FirstContents] = {}


def code_digest(name: str) -> str | None:
    """Return a hash of the imported MODULE:NAME, or None if that is no Python class or function.

    The hash covers the user's functions, classes and immutable constants that the code refers to, but no comments,
    docstrings or other libraries. It differs between minor versions of Python. Nothing is imported.
    """
    return _walk(name).digest()


def container_digest(name: str) -> str | None:
    """Return a hash of the containers, arrays, closures and objects that MODULE:NAME reads, or None if there are none.

    Running the code must not change the hash, although a container may be a cache or a log. So the hash omits the
    values that the code visibly changes. If the code may change one through another name, the others count with the
    contents that they had at this function's first call. Make that call right after the import.
    """
    return _walk(name).container_digest()


def _walk(name: str) -> _Walker:
    module, _, attribute = name.partition(":")
    walker = _Walker(package=module.partition(".")[0])
    try:
        root = attrgetter(attribute)(sys.modules[module])
    except KeyError, AttributeError:
        return walker

    walker.visit(attribute, root)
    return walker


class _Walker:
    """Collects the instructions and constants that an object can reach."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._visited: set[object] = set()
        self._instructions: list[str] = []
        self._constants: list[tuple[str, str]] = []  # each one's name and text
        # The code assigns these names, so their values are state, such as a counter.
        self._assigned: set[str] = set()
        self._data: list[tuple[str, object]] = []  # each one's name and value
        self._closures: list[tuple[str, object]] = []  # each variable's name and value
        self._global_names: set[str] = set()  # the names that the code reads as global variables
        # The code changes the contents of these values, so they are state too.
        self._mutations = Mutations()

    def digest(self) -> str | None:
        if not self._instructions:
            return None
        constants = [(name, text) for name, text in self._constants if name not in self._assigned]
        return xxh3_64_hexdigest(ascii([self._instructions, constants]).encode())

    def container_digest(self) -> str | None:
        may_be_state = self._mutations.may_use_alias
        hashed = [
            (name, _hash_setting(value, self, may_be_state=may_be_state))
            for name, value in self._settings()
        ]
        if not hashed:
            return None

        texts = [(name, contents.digest) for name, contents in hashed]
        return xxh3_64_hexdigest(ascii(texts).encode())

    def is_own(self, value: object) -> bool:
        return isinstance(value, type | FunctionType) and self._is_own(value.__module__ or "")

    def describe(self, value: object) -> object:
        walker = _Walker(self._package)
        walker.visit("", value)
        return [walker.digest(), walker._settings()]

    def _settings(self) -> list[tuple[str, object]]:
        """Return the name and value of all data that the code reads and does not visibly change."""

        def is_state(name: str, value: object) -> bool:
            is_changed = name in self._assigned or self._mutations.changes(name, value)
            return is_changed or name.startswith("__")

        return [entry for entry in (*self._data, *self._closures) if not is_state(*entry)]

    def visit(self, name: str, value: object) -> None:
        """Record a constant, or walk a class or function of the user. `name` is "" for a base class or a default."""
        if is_constant(value):
            if not name.startswith("__"):
                self._constants.append((name, _describe_constant(value)))
            return
        value = _undecorated(value)
        if has_contents(value, self):
            self._data.append((name, value))
            return
        if not self.is_own(value) or value in self._visited:
            return

        self._visited.add(value)
        if isinstance(value, type):
            self._visit_class(value)
        elif isinstance(value, FunctionType):
            self._visit_function(value)

    def _visit_class(self, cls: type) -> None:
        for base in cls.__bases__:
            self.visit("", base)
        for name, member in sorted(vars(cls).items()):
            if name != "__annotate_func__":  # Python compiles a class's annotations into it
                self.visit(name, member)

    def _visit_function(self, function: FunctionType) -> None:
        names = sorted(self._visit_code(function.__code__))
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self.visit("", default)

        cells = function.__closure__ or ()
        for name, cell in zip(function.__code__.co_freevars, cells, strict=True):
            with suppress(ValueError):  # the variable has no value yet
                if not name.startswith("__"):  # super() needs the variable __class__
                    self._closures.append((name, cell.cell_contents))

        for name in names:
            if name not in function.__globals__:
                continue  # it names an attribute or a built-in function

            value = function.__globals__[name]
            is_data = has_contents(_undecorated(value), self) and not is_constant(value)
            if is_data and name not in self._global_names:
                continue  # for example, `x.items()` does not read a global list `items`

            self.visit(name, value)
            # For `helpers.scale`, both words are among the names, so this finds the module's members that are used.
            if isinstance(value, ModuleType) and self._is_own(value.__name__):
                for attribute in sorted(vars(value).keys() & names):
                    self.visit(attribute, vars(value)[attribute])

    def _visit_code(self, code: CodeType) -> set[str]:
        """Record a function's instructions, and return the names that it and its inner functions use."""
        names = set(code.co_names)
        instructions = list(plain_instructions(code))
        self._mutations.add(code, instructions)

        for name, operand, _ in instructions:
            if name in _ASSIGNMENTS:
                self._assigned.add(operand)
            elif name in _GLOBAL_LOADS:
                self._global_names.add(operand)

            if isinstance(operand, CodeType):
                names |= self._visit_code(operand)
            elif (name, operand) == ("STORE_NAME", "__firstlineno__"):
                self._instructions.pop()  # it loads the line number of an inner class
            else:
                self._instructions.append(f"{name} {_describe_constant(operand)}")
        return names

    def _is_own(self, module: str) -> bool:
        """Return whether a module is the user's code, and not a library."""
        package = module.partition(".")[0]
        if package == self._package:
            return True
        if package == "trilith" or package in sys.stdlib_module_names or module not in sys.modules:
            return False

        file = vars(sys.modules[module]).get("__file__")
        if not file:
            return False
        return {"site-packages", "dist-packages"}.isdisjoint(PurePath(str(file)).parts)


def _hash_setting(value: object, code: _Walker, *, may_be_state: bool) -> Contents:
    """Hash a value as it is now, or as this process first saw it, if the code may have changed it since."""
    first = _first_contents.get(id(value))
    if first is None:
        contents = hash_contents(value, code)
        # A cache or a counter starts blank, and a library may fill it. The methods of an object may change it too.
        is_plain = isinstance(value, CONTAINERS) or is_array(value)
        is_frozen = not is_plain or contents.entries > _MOST_REREAD_ENTRIES or is_blank(value)
        _first_contents[id(value)] = _FirstContents(value, contents, is_frozen)
        return contents
    return first.contents if may_be_state or first.is_frozen else hash_contents(value, code)


def _undecorated(value: object) -> object:
    if isinstance(value, property):
        return value.fget
    if isinstance(value, staticmethod | classmethod):
        return value.__func__

    wrapped = inspect.getattr_static(value, "__wrapped__", None)
    return inspect.unwrap(wrapped) if isinstance(wrapped, FunctionType) else value


def _describe_constant(value: object) -> str:
    """Return a value's text, which is the same in every process."""
    if isinstance(value, frozenset):
        return str(sorted(map(_describe_constant, value)))
    if isinstance(value, tuple):
        return str([*map(_describe_constant, value)])
    return repr(value)
