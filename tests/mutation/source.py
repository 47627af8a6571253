"""Find the statement and the function that each line of a module belongs to."""

from __future__ import annotations

import ast
from dataclasses import dataclass
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ("ps/store", "trilith/ingest/joiner", "serving/replica", "cluster/coordinator")


@dataclass(frozen=True)
class Statement:
    """A simple statement, or the header of a compound one."""

    path: str
    # The outermost function around the statement, such as `Store.put`. It is empty for code that runs at import.
    function: str
    text: str
    # The class or function that the statement defines, or else the class whose body it is in.
    scope: str

    @property
    def key(self) -> str:
        """An identifier that stays the same when other lines of the module change."""
        return f"{self.path}\t{self.function}\t{self.text}"


def module_paths() -> list[str]:
    return sorted(
        str(path.relative_to(ROOT)) for name in PACKAGES for path in (ROOT / name).rglob("*.py")
    )


@cache
def source_of(path: str) -> str:
    return (ROOT / path).read_text()


@cache
def statements_of(path: str) -> dict[int, Statement]:
    """Return the statement of each line number."""
    lines = source_of(path).splitlines()
    found: dict[int, Statement] = {}

    def visit(node: ast.AST, scope: str, function: str) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.match_case):
                visit(child, scope, function)
            if not isinstance(child, ast.stmt | ast.ExceptHandler):
                continue
            is_function = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
            is_named = (is_function or isinstance(child, ast.ClassDef)) and not function
            inner = f"{scope}.{child.name}".lstrip(".") if is_named else scope
            first = min(part.lineno for part in (child, *getattr(child, "decorator_list", ())))
            statement = Statement(path, function, lines[child.lineno - 1].strip(), inner)
            found.update(dict.fromkeys(range(first, child.end_lineno + 1), statement))
            visit(child, inner, inner if is_function else function)

    visit(ast.parse(source_of(path)), "", "")
    return found
