"""Divide a Python module into its definitions, so that two versions of it can be compared."""

from __future__ import annotations

import ast
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

Function = ast.FunctionDef | ast.AsyncFunctionDef
# The name of the statements that run at import and define nothing.
MODULE = ""


@dataclass
class Definition:
    """A function, a method, a constant, an imported name, or a class without its methods."""

    # The syntax tree as text, so comments, docstrings and formatting do not count.
    code: str = ""
    mentions: set[str] = field(default_factory=set)


def functions_in(module: ast.Module) -> Iterator[tuple[str, Function]]:
    """Yield the functions and methods with their qualified names. An inner function is part of its outer function."""
    return ((name, node) for name, node in _named_nodes(module) if isinstance(node, Function))


def definitions_in(source: str, path: str) -> dict[str, Definition]:
    """Return a module's definitions by qualified name. Raises SyntaxError."""
    definitions: dict[str, Definition] = defaultdict(Definition)
    for name, node in _named_nodes(ast.parse(source, path)):
        if _is_plain_docstring(node):
            continue
        if isinstance(node, Function) and _is_plain_docstring(node.body[0]):
            del node.body[0]
        definitions[name].code += ast.dump(node)
        definitions[name].mentions.update(_names_in(node))
    return dict(definitions)


def changed_definitions(old_source: str, new_source: str, path: str) -> list[str]:
    """Return the names of the definitions that were added, edited or removed."""
    old, new = definitions_in(old_source, path), definitions_in(new_source, path)
    return [name for name in old | new if old.get(name) != new.get(name)]


def _named_nodes(scope: ast.AST, class_name: str = "") -> Iterator[tuple[str, ast.AST]]:
    prefix = f"{class_name}." if class_name else ""
    for node in scope.body:
        if isinstance(node, Function):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            for part in (*node.decorator_list, *node.bases, *node.keywords):
                yield prefix + node.name, part
            yield from _named_nodes(node, prefix + node.name)
        elif class_name:
            yield class_name, node
        elif isinstance(node, ast.Import | ast.ImportFrom):
            for alias in node.names:
                name = alias.asname or alias.name.partition(".")[0]
                yield name, type(node)(**{**dict(ast.iter_fields(node)), "names": [alias]})
        elif not _is_for_type_checking(node):
            for name in _assigned_names(node) or [MODULE]:
                yield name, node


def _is_plain_docstring(node: ast.AST) -> bool:
    """Return whether a node is a docstring without an example that doctest runs."""
    is_constant = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_constant and ">>>" not in str(node.value.value)


def _is_for_type_checking(node: ast.stmt) -> bool:
    return (
        isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING" and not node.orelse
    )


def _assigned_names(node: ast.stmt) -> list[str]:
    if not isinstance(node, ast.Assign | ast.AnnAssign):
        return []
    targets = node.targets if isinstance(node, ast.Assign) else [node.target]
    names = [name for target in targets for name in _names_in(target)]
    # Only Python and pytest read these, so no definition mentions them.
    return [name for name in names if name != "pytestmark" and not name.startswith("__")]


def _names_in(root: ast.AST) -> Iterator[str]:
    """Yield variables and attributes, and also parameters, because these name a test's fixtures."""
    for node in ast.walk(root):
        if isinstance(node, ast.Name):
            yield node.id
        elif isinstance(node, ast.Attribute):
            yield node.attr
        elif isinstance(node, ast.arg):
            yield node.arg
        elif isinstance(node, ast.alias):
            yield node.name
