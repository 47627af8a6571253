"""Find the variables whose contents a function changes, from its instructions."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise
from typing import TYPE_CHECKING

from trilith.base.contents_hash import CONTAINERS
from trilith.base.instructions import Place

if TYPE_CHECKING:
    from types import CodeType

    from trilith.base.instructions import Instruction

_NAME_LOADS = ("LOAD_GLOBAL", "LOAD_ATTR")
_LOCAL_LOADS = ("LOAD_FAST", "LOAD_DEREF")
_LOCAL_STORES = ("STORE_FAST", "STORE_DEREF")
_ITEM_ASSIGNMENTS = ("STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE")
_CONTAINER_METHODS = {
    *("append", "extend", "insert", "remove", "pop", "clear", "sort", "reverse"),
    *("add", "discard", "update", "setdefault", "popitem"),
}
# The result of an instruction with one of these prefixes is usually a new object.
_CREATIONS = ("BUILD_", "CALL", "BINARY_OP", "LIST_EXTEND", "LOAD_CONST", "LOAD_SMALL_INT")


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

    def add(self, code: CodeType, instructions: list[Instruction]) -> None:
        """Record the mutations of one function."""
        own_objects = _variables_with_new_objects(code, instructions)
        # The instructions that compute an expression's container all begin at the same place in the source text.
        names_at: dict[Place, set[str]] = defaultdict(set)
        begins_with_alias: set[Place] = set()

        for instruction in instructions:
            place = instruction.place
            name = instruction.operand

            if (changed := self._changed_by(instruction)) is not None:
                changed |= names_at[place]
                self.may_use_alias |= not begins_with_alias.isdisjoint(
                    [place, Place(place.line, None)]
                )

            is_in_closure = (
                instruction.name in ("LOAD_DEREF", "STORE_DEREF") and name in code.co_freevars
            )
            if is_in_closure and instruction.name == "STORE_DEREF":
                self._overwritten.add(name)
            elif is_in_closure or instruction.name in _NAME_LOADS:
                names_at[place].add(name)
            elif instruction.name.startswith(_LOCAL_LOADS) and name not in own_objects:
                begins_with_alias.add(place)

    def _changed_by(self, instruction: Instruction) -> set[str] | None:
        """Return the set for the names whose value an instruction changes, or None if it changes none."""
        if instruction.name in _ITEM_ASSIGNMENTS:
            return self._overwritten
        if instruction.name != "LOAD_ATTR":
            return None

        method = instruction.operand
        if method in _CONTAINER_METHODS:
            return self._changed_containers
        # The in-place methods of a tensor end with one underscore.
        is_in_place = method == "fill" or (method.endswith("_") and not method.endswith("__"))
        return self._changed_arrays if is_in_place else None


def _variables_with_new_objects(code: CodeType, instructions: list[Instruction]) -> set[str]:
    """Return the local variables that only ever get objects which the function creates."""
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    created: set[str] = set()
    others = set(parameters)
    for previous, instruction in pairwise(instructions):
        if instruction.name in _LOCAL_STORES:
            names = created if previous.name.startswith(_CREATIONS) else others
            names.add(instruction.operand)
    return created - others
