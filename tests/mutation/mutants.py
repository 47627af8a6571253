"""Draw mutants with Cosmic Ray's operators, and apply them in memory. No source file is ever changed."""

from __future__ import annotations

import builtins
import gc
import random
from collections import defaultdict
from dataclasses import dataclass
from difflib import unified_diff
from functools import cache
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, Any

import parso
from cosmic_ray.ast import ast_nodes
from cosmic_ray.exceptions import CosmicRayTestingException
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.provider import OperatorProvider

from tests.mutation.source import ROOT, Statement, module_paths, source_of, statements_of

if TYPE_CHECKING:
    from collections.abc import Iterator

# An operator is replaced only by another of its family. Other replacements, such as `<<` for `+`, mostly crash at once.
FAMILIES = (
    {"Add", "Sub", "Mul", "Div", "FloorDiv"},
    {"Mod", "FloorDiv"},
    {"Pow", "Mul"},
    {"LShift", "RShift"},
    {"BitOr", "BitAnd", "BitXor"},
    {"Eq", "NotEq", "Lt", "LtE", "Gt", "GtE"},
    {"Is", "IsNot"},
)
# These operators need the name of a variable as an argument.
_CONFIGURED = ("VariableReplacer", "VariableInserter")
_MUTABLE_NODES = {
    *("comparison", "factor", "not_test", "test", "number", "decorator", "except_clause"),
    *("if_stmt", "while_stmt", "assert_stmt", "for_stmt"),
}
_MUTABLE_LEAVES = {
    *("+", "-", "*", "/", "//", "%", "**", "<<", ">>", "|", "&", "^"),
    *("True", "False", "and", "or", "break", "continue"),
}


@dataclass(frozen=True)
class Mutant:
    """One edit of one module. `occurrence` counts the places in the module to which the operator applies."""

    path: str
    line: int
    operator: str
    occurrence: int

    @property
    def statement(self) -> Statement:
        return statements_of(self.path)[self.line]

    def describe(self) -> str:
        """Return the changed lines, before and after the edit."""
        before, after = source_of(self.path).splitlines(), _source(self).splitlines()
        changes = list(unified_diff(before, after, n=0))[3:]
        return "\n".join(f"    {line[0]} {line[1:].strip()}" for line in changes if line[1:])

    def patch_functions(self, functions: list[FunctionType]) -> None:
        """Replace the code of the imported functions that contain the edit."""
        setattr(builtins, CosmicRayTestingException.__name__, CosmicRayTestingException)
        name = self.statement.function
        filename = functions[0].__code__.co_filename
        original, mutated = (
            list(_code_objects(compile(source, filename, "exec", dont_inherit=True), name))
            for source in (source_of(self.path), _source(self))
        )
        # The edit may remove an inner function. Closures that exist already then keep their code.
        pairs = dict(zip(original, mutated, strict=False))
        for function in functions:
            code = pairs.get(function.__code__)
            if code is not None and code.co_freevars == function.__code__.co_freevars:
                function.__code__ = code

    def patch_import(self) -> None:
        """Make the next import of the module use the edited source."""
        setattr(builtins, CosmicRayTestingException.__name__, CosmicRayTestingException)
        get_code = SourceFileLoader.get_code

        def get_mutated_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            if loader.path.endswith(self.path):
                return compile(_source(self), loader.path, "exec", dont_inherit=True)
            return get_code(loader, name)

        SourceFileLoader.get_code = get_mutated_code


def random_mutants(seed: int) -> Iterator[Mutant]:
    """Yield one mutant for each place that can be mutated, in random order.

    Every place is equally likely, however many replacements it has. Edits that do not compile are left out.
    """
    rng = random.Random(seed)  # noqa: S311
    places = [place for path in module_paths() for place in mutation_sites(path)]
    print(f"{len(places)} places can be mutated", flush=True)
    rng.shuffle(places)
    for place in places:
        mutant = rng.choice(place)
        try:
            compile(_source(mutant), mutant.path, "exec")
        except SyntaxError:  # such as the `*` before keyword-only parameters
            continue
        yield mutant


def mutation_sites(path: str) -> list[list[Mutant]]:
    """Return the mutants of a module outside its annotations, grouped by the code that they replace."""
    places = defaultdict(list)
    counts: dict[str, int] = defaultdict(int)
    for node in ast_nodes(parso.parse(source_of(path))):
        if node.type not in _MUTABLE_NODES and getattr(node, "value", "") not in _MUTABLE_LEAVES:
            continue
        for name, operator in _operators().items():
            for start, end in operator.mutation_positions(node):
                if not _is_annotation(node):
                    places[start, end].append(Mutant(path, start[0], name, counts[name]))
                counts[name] += 1
    return list(places.values())


def imported_functions() -> dict[str, list[FunctionType]]:
    """Import each module, and return its function objects."""
    for path in module_paths():
        module = path.removeprefix("trilith/").removesuffix(".py").removesuffix("/__init__")
        import_module(f"trilith.{module.replace('/', '.')}")
    gc.unfreeze()  # frozen objects are not listed
    by_file = defaultdict(list)
    for found in gc.get_objects():
        if type(found) is FunctionType:
            by_file[found.__code__.co_filename].append(found)
    gc.freeze()
    paths = {ROOT / path: path for path in module_paths()}
    resolved = ((Path(name).resolve(), functions) for name, functions in by_file.items())
    return {paths[file]: functions for file, functions in resolved if file in paths}


@cache
def _operators() -> dict[str, Any]:
    provider = OperatorProvider()
    return {name: provider[name]() for name in provider if _is_used(name)}


def _is_used(operator: str) -> bool:
    kind, *replacement = operator.split("_")
    if kind == "ReplaceUnaryOperator":
        return replacement[0] == "Delete"
    if replacement:
        return any(family.issuperset(replacement) for family in FAMILIES)
    return kind not in _CONFIGURED


def _is_annotation(node: Any) -> bool:
    if node.type == "if_stmt" and node.children[1].get_code().strip() == "TYPE_CHECKING":
        return True
    while node.parent is not None:
        before = getattr(node.get_previous_sibling(), "value", None)
        if before == "->" or (before == ":" and node.parent.type in ("tfpdef", "annassign")):
            return True
        node = node.parent
    return False


@cache
def _source(mutant: Mutant) -> str:
    return mutate_code(source_of(mutant.path), _operators()[mutant.operator], mutant.occurrence)


def _code_objects(code: CodeType, function: str) -> Iterator[CodeType]:
    """Yield the code of a function and of the functions in it."""
    if f"{code.co_qualname}.".startswith(f"{function}."):
        yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant, function)
