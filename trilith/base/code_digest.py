"""Identify the code of a user's class or function, to notice that it was edited.

The digest comes from the imported objects, because a notebook has no files, and a file may change after its import.
"""

from __future__ import annotations

import dis
import inspect
import sys
from collections import defaultdict
from operator import attrgetter
from pathlib import PurePath
from types import CodeType, FunctionType, MappingProxyType, ModuleType

from xxhash import xxh3_64_hexdigest

# Line breaks decide whether these instructions occur, so the digest omits them. It also omits the targets of jumps,
# which they shift.
_PADDING = ("NOP", "EXTENDED_ARG")
_JUMPS = {*dis.hasjrel, *dis.hasjabs}
_ASSIGNMENTS = ("STORE_GLOBAL", "STORE_ATTR")

_CONTAINERS = (dict, MappingProxyType, list, tuple, set, frozenset)
_GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME")
_NAME_LOADS = ("LOAD_GLOBAL", "LOAD_ATTR", "LOAD_METHOD")
_ITEM_ASSIGNMENTS = ("STORE_SUBSCR", "DELETE_SUBSCR")
_MUTATING_METHODS = {
    *("append", "extend", "insert", "remove", "pop", "clear", "sort", "reverse"),
    *("add", "discard", "update", "setdefault", "popitem"),
}
# Containers may refer to each other in cycles, so a hash covers only this many levels.
_MOST_LEVELS = 16
# The hash of each container's contents when this process first saw it, by the container's id(). Each entry also holds
# its container, so that no other object can get that ID.
_first_contents: dict[int, tuple[object, str]] = {}


def code_digest(name: str) -> str | None:
    """Return a hash of the imported MODULE:NAME, or None if that is no Python class or function.

    The hash covers the user's functions, classes and immutable constants that the code refers to, but no comments,
    docstrings or other libraries. It differs between minor versions of Python. Nothing is imported.
    """
    return _walk(name).digest()


def container_digest(name: str) -> str | None:
    """Return a hash of the dictionaries, lists and sets that MODULE:NAME reads, or None if it reads none.

    Running the code must not change the hash, although a container may be a cache or a log. So the hash omits the
    containers that the code visibly changes. Code can also change one through another name, so each of the others
    counts with the contents that it had at this function's first call. Make that call right after the import.
    """
    return _walk(name).container_digest()


def _walk(name: str) -> _Walker:
    module, _, attribute = name.partition(":")
    walker = _Walker(package=module.partition(".")[0])
    try:
        root = attrgetter(attribute)(sys.modules[module])
    except (KeyError, AttributeError):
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
        self._containers: list[tuple[str, object]] = []  # each one's name and value
        self._global_names: set[str] = set()  # the names that the code reads as global variables
        # The code changes the contents of the containers with these names, so they are state too.
        self._mutated: set[str] = set()

    def digest(self) -> str | None:
        if not self._instructions:
            return None
        constants = [(name, text) for name, text in self._constants if name not in self._assigned]
        return xxh3_64_hexdigest(ascii([self._instructions, constants]).encode())

    def container_digest(self) -> str | None:
        state = self._assigned | self._mutated
        contents = [
            (name, _hash_first_contents(container))
            for name, container in self._containers
            if name not in state and not name.startswith("__")
        ]
        return xxh3_64_hexdigest(ascii(contents).encode()) if contents else None

    def visit(self, name: str, value: object) -> None:
        """Record a constant, or walk a class or function of the user. `name` is "" for a base class or a default."""
        if _is_constant(value):
            if not name.startswith("__"):
                self._constants.append((name, _describe_constant(value)))
            return
        if isinstance(value, _CONTAINERS):
            self._containers.append((name, value))
            return

        value = _undecorated(value)
        if not isinstance(value, type | FunctionType) or value in self._visited:
            return
        if not self._is_own(value.__module__ or ""):
            return

        self._visited.add(value)
        if isinstance(value, type):
            self._visit_class(value)
        else:
            self._visit_function(value)

    def _visit_class(self, cls: type) -> None:
        for base in cls.__bases__:
            self.visit("", base)
        for name, member in sorted(vars(cls).items()):
            self.visit(name, member)

    def _visit_function(self, function: FunctionType) -> None:
        names = sorted(self._visit_code(function.__code__))
        for default in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self.visit("", default)

        for name in names:
            if name not in function.__globals__:
                continue  # it names an attribute or a built-in function

            value = function.__globals__[name]
            is_container = isinstance(value, _CONTAINERS) and not _is_constant(value)
            if is_container and name not in self._global_names:
                continue  # for example, `x.items()` does not read a global list `items`

            self.visit(name, value)
            # For `helpers.scale`, both words are among the names, so this finds the module's members that are used.
            if isinstance(value, ModuleType) and self._is_own(value.__name__):
                for attribute in sorted(vars(value).keys() & names):
                    self.visit(attribute, vars(value)[attribute])

    def _visit_code(self, code: CodeType) -> set[str]:
        """Record a function's instructions, and return the names that it and its inner functions use."""
        names = set(code.co_names)
        instructions = list(dis.get_instructions(code))
        self._mutated |= _mutated_names(instructions)

        for instruction in instructions:
            operand = instruction.argval
            if instruction.opname == "KW_NAMES":  # Python 3.11 does not resolve this operand
                operand = code.co_consts[instruction.arg or 0]
            if instruction.opname in _ASSIGNMENTS:
                self._assigned.add(operand)
            elif instruction.opname in _GLOBAL_LOADS:
                self._global_names.add(operand)

            if isinstance(operand, CodeType):
                names |= self._visit_code(operand)
            elif instruction.opcode in _JUMPS:
                self._instructions.append(instruction.opname)
            elif instruction.opname not in _PADDING:
                self._instructions.append(f"{instruction.opname} {_describe_constant(operand)}")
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


def _mutated_names(instructions: list[dis.Instruction]) -> set[str]:
    """Return the names in expressions such as `seen[key] = value` and `self.calls["train"].append(x)`.

    The instructions that compute such an expression's container all begin at the same place in the source text.
    """
    names_at: dict[tuple[int | None, int | None], set[str]] = defaultdict(set)
    mutated: set[str] = set()
    for instruction in instructions:
        positions = instruction.positions or dis.Positions()
        names = names_at[positions.lineno, positions.col_offset]

        is_load = instruction.opname in _NAME_LOADS
        is_mutating_call = is_load and instruction.argval in _MUTATING_METHODS
        if is_mutating_call or instruction.opname in _ITEM_ASSIGNMENTS:
            mutated |= names
        if is_load:
            names.add(instruction.argval)
    return mutated


def _hash_first_contents(container: object) -> str:
    if id(container) not in _first_contents:
        _first_contents[id(container)] = container, _describe_contents(container, _MOST_LEVELS, {})
    return _first_contents[id(container)][1]


def _describe_contents(value: object, levels: int, hashes: dict[tuple[int, int], str]) -> str:
    """Return the hash of a container, or the text of any other value. It is the same in every process.

    levels: How many levels of nested containers to read.
    hashes: The earlier results by id() and levels, so that a container with many references is not read for each.
    """
    if isinstance(value, str | int | float):
        return repr(value) if _is_constant(value) else "a path"
    if not isinstance(value, _CONTAINERS) or not levels:
        is_named = isinstance(value, type) or inspect.isroutine(value)
        return getattr(value, "__name__", "") if is_named else type(value).__name__
    if (id(value), levels) in hashes:
        return hashes[id(value), levels]

    def describe(entry: object) -> str:
        return _describe_contents(entry, levels - 1, hashes)

    if isinstance(value, dict | MappingProxyType):
        texts = [f"{describe(key)}: {describe(entry)}" for key, entry in list(value.items())]
    else:
        texts = [describe(entry) for entry in list(value)]
    # The order of a set differs between processes, and so does that of a dictionary which was built from one.
    if not isinstance(value, list | tuple):
        texts.sort()

    digest = hashes[id(value), levels] = xxh3_64_hexdigest(ascii(texts).encode())
    return digest


def _undecorated(value: object) -> object:
    if isinstance(value, property):
        return value.fget
    if isinstance(value, staticmethod | classmethod):
        return value.__func__

    wrapped = inspect.getattr_static(value, "__wrapped__", None)
    return inspect.unwrap(wrapped) if isinstance(wrapped, FunctionType) else value


def _is_constant(value: object) -> bool:
    """Return whether a value is an immutable setting. A path is none, because it may differ by machine."""
    if isinstance(value, str):
        return not value.startswith("/")
    if isinstance(value, tuple | frozenset):
        return all(map(_is_constant, value))
    return isinstance(value, int | float)


def _describe_constant(value: object) -> str:
    """Return a value's text, which is the same in every process."""
    if isinstance(value, frozenset):
        return str(sorted(map(_describe_constant, value)))
    if isinstance(value, tuple):
        return str([*map(_describe_constant, value)])
    return repr(value)
