"""Find the variables whose contents a function changes, from its instructions."""

from __future__ import annotations

import dis
from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING

from trilith.base.contents_hash import CONTAINERS

if TYPE_CHECKING:
    from types import CodeType

_NAME_LOADS = ("LOAD_GLOBAL", "LOAD_ATTR", "LOAD_METHOD")
_LOCAL_LOADS = ("LOAD_FAST", "LOAD_DEREF")
_LOCAL_STORES = ("STORE_FAST", "STORE_DEREF")
_ITEM_ASSIGNMENTS = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
_CONTAINER_METHODS = {
    *("append", "extend", "insert", "remove", "pop", "clear", "sort", "reverse"),
    *("add", "discard", "update", "setdefault", "popitem"),
}
# The result of an instruction with one of these prefixes is usually a new object.
_CREATIONS = ("BUILD_", "CALL", "BINARY_OP", "LIST_EXTEND", "LOAD_CONST")


class Mutations:
    """The names in expressions such as `seen[key] = value` and `self.calls["train"].append(x)`.

    may_use_alias: Whether such an expression begins with a local variable that may refer to an existing object.
    """

    def __init__(self) -> None:
        self._overwritten: set[str] = set()
        # The methods that change a value depend on its type. For example, a tensor's add() returns a new tensor.
        self._changed_containers: set[str] = set()
        self._changed_arrays: set[str] = set()
        self.may_use_alias = False

    def changes(self, name: str, value: object) -> bool:
        """Return whether the code visibly changes the value with this name."""
        is_container = isinstance(value, CONTAINERS)
        by_methods = self._changed_containers if is_container else self._changed_arrays
        return name in self._overwritten or name in by_methods

    def add(self, code: CodeType, instructions: list[dis.Instruction]) -> None:
        """Record the mutations of one function."""
        own_objects = _variables_with_new_objects(code, instructions)
        # The instructions that compute an expression's container all begin at the same place in the source text.
        names_at: dict[object, set[str]] = defaultdict(set)
        begins_with_alias: set[object] = set()

        for instruction in instructions:
            positions = instruction.positions or dis.Positions()
            place = positions.lineno, positions.col_offset
            name = instruction.argval

            if (changed := self._changed_by(instruction)) is not None:
                changed |= names_at[place]
                self.may_use_alias |= place in begins_with_alias

            is_in_closure = (
                instruction.opname in ("LOAD_DEREF", "STORE_DEREF") and name in code.co_freevars
            )
            if is_in_closure and instruction.opname == "STORE_DEREF":
                self._overwritten.add(name)
            elif is_in_closure or instruction.opname in _NAME_LOADS:
                names_at[place].add(name)
            elif instruction.opname.startswith(_LOCAL_LOADS) and name not in own_objects:
                begins_with_alias.add(place)

    def _changed_by(self, instruction: dis.Instruction) -> set[str] | None:
        """Return the set for the names whose value an instruction changes, or None if it changes none."""
        if instruction.opname in _ITEM_ASSIGNMENTS:
            return self._overwritten
        if instruction.opname not in ("LOAD_ATTR", "LOAD_METHOD"):
            return None

        method = instruction.argval
        if method in _CONTAINER_METHODS:
            return self._changed_containers
        # The in-place methods of a tensor end with one underscore.
        is_in_place = method == "fill" or (method.endswith("_") and not method.endswith("__"))
        return self._changed_arrays if is_in_place else None


def _variables_with_new_objects(code: CodeType, instructions: list[dis.Instruction]) -> set[str]:
    """Return the local variables that only ever get objects which the function creates."""
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    created: set[str] = set()
    others = set(parameters)
    for previous, instruction in pairwise(instructions):
        if instruction.opname in _LOCAL_STORES:
            names = created if previous.opname.startswith(_CREATIONS) else others
            names.add(instruction.argval)
    return created - others
