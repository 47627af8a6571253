"""Identify the code of a user's class or function, to notice that it was edited.

The digest comes from the imported objects, because a notebook has no files, and a file may change after its import.
"""

from __future__ import annotations

import dis
import inspect
import sys
from operator import attrgetter
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType

from xxhash import xxh3_64_hexdigest

# Line breaks decide whether these instructions occur, so the digest omits them. It also omits the targets of jumps,
# which they shift.
_PADDING = ("NOP", "EXTENDED_ARG")
_JUMPS = {*dis.hasjrel, *dis.hasjabs}
_ASSIGNMENTS = ("STORE_GLOBAL", "STORE_ATTR")


def code_digest(name: str) -> str | None:
    """Return a hash of the imported MODULE:NAME, or None if that is no Python class or function.

    The hash covers the user's functions, classes and immutable constants that the code refers to, but no comments,
    docstrings or other libraries. It differs between minor versions of Python. Nothing is imported.
    """
    module, _, attribute = name.partition(":")
    try:
        root = attrgetter(attribute)(sys.modules[module])
    except (KeyError, AttributeError):
        return None

    walker = _Walker(package=module.partition(".")[0])
    walker.visit(attribute, root)
    return walker.digest()


class _Walker:
    """Collects the instructions and constants that an object can reach."""

    def __init__(self, package: str) -> None:
        self._package = package
        self._visited: set[object] = set()
        self._instructions: list[str] = []
        self._constants: list[tuple[str, str]] = []  # each one's name and text
        # The code assigns these names, so their values are state, such as a counter.
        self._assigned: set[str] = set()

    def digest(self) -> str | None:
        if not self._instructions:
            return None
        constants = [(name, text) for name, text in self._constants if name not in self._assigned]
        return xxh3_64_hexdigest(ascii([self._instructions, constants]).encode())

    def visit(self, name: str, value: object) -> None:
        """Record a constant, or walk a class or function of the user. `name` is "" for a base class or a default."""
        if _is_constant(value):
            if not name.startswith("__"):
                self._constants.append((name, _describe_constant(value)))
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
            self.visit(name, value)
            # For `helpers.scale`, both words are among the names, so this finds the module's members that are used.
            if isinstance(value, ModuleType) and self._is_own(value.__name__):
                for attribute in sorted(vars(value).keys() & names):
                    self.visit(attribute, vars(value)[attribute])

    def _visit_code(self, code: CodeType) -> set[str]:
        """Record a function's instructions, and return the names that it and its inner functions use."""
        names = set(code.co_names)
        for instruction in dis.get_instructions(code):
            operand = instruction.argval
            if instruction.opname == "KW_NAMES":  # Python 3.11 does not resolve this operand
                operand = code.co_consts[instruction.arg or 0]
            if instruction.opname in _ASSIGNMENTS:
                self._assigned.add(operand)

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


def _undecorated(value: object) -> object:
    if isinstance(value, property):
        return value.fget
    if isinstance(value, staticmethod | classmethod):
        return value.__func__

    wrapped = inspect.getattr_static(value, "__wrapped__", None)
    return inspect.unwrap(wrapped) if isinstance(wrapped, FunctionType) else value


def _is_constant(value: object) -> bool:
    """Return whether a value is an immutable setting. A list may be a cache, and a path may differ by machine."""
    if isinstance(value, tuple | frozenset):
        return all(map(_is_constant, value))
    if isinstance(value, str):
        return not PurePath(value).is_absolute()
    return isinstance(value, int | float)


def _describe_constant(value: object) -> str:
    """Return a value's text, which is the same in every process."""
    if isinstance(value, frozenset):
        return str(sorted(map(_describe_constant, value)))
    if isinstance(value, tuple):
        return str([*map(_describe_constant, value)])
    return repr(value)
