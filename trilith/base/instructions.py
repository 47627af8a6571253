"""List a function's instructions without the compiler's optimizations, some of which depend on line breaks."""

from __future__ import annotations

import dis
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import CodeType

_PADDING = ("NOP", "EXTENDED_ARG", "NOT_TAKEN")
# The compiler fuses these pairs if both are on one line.
_PAIRS = {
    "LOAD_FAST_LOAD_FAST": ("LOAD_FAST", "LOAD_FAST"),
    "STORE_FAST_LOAD_FAST": ("STORE_FAST", "LOAD_FAST"),
    "STORE_FAST_STORE_FAST": ("STORE_FAST", "STORE_FAST"),
}


class Place(NamedTuple):
    """The start of an instruction's expression in the source text. The second of a fused pair has no column."""

    line: int | None
    column: int | None


class Instruction(NamedTuple):
    """An instruction. A jump has no operand, because padding shifts its target."""

    name: str
    operand: Any
    place: Place


def plain_instructions(code: CodeType) -> Iterator[Instruction]:
    for instruction in dis.get_instructions(code):
        name = instruction.opname.replace("_BORROW", "")
        positions = instruction.positions or dis.Positions()
        place = Place(positions.lineno, positions.col_offset)

        if name in _PAIRS:
            first, second = _PAIRS[name]
            yield Instruction(first, instruction.argval[0], place)
            yield Instruction(second, instruction.argval[1], Place(place.line, None))
        elif instruction.opcode in dis.hasjump:
            yield Instruction(name, None, place)
        elif name == "BINARY_OP" and instruction.argrepr == "[]":
            yield Instruction("SUBSCRIPT", None, place)
        elif name not in _PADDING:
            yield Instruction(name, instruction.argval, place)
