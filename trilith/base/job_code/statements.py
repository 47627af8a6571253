"""List the modules that a Python file may import, without running it."""

from __future__ import annotations

import ast
from contextlib import suppress
from importlib.util import resolve_name
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.job_code.files import CodeFile

# "layers.*" stands for every module of the package `layers`.
ANY_MODULE = ".*"

_IMPORT_FUNCTIONS = ("import_module", "__import__")
# An imported module never runs the body of an `if` with one of these conditions.
_NEVER_TRUE = ("TYPE_CHECKING", "typing.TYPE_CHECKING", "__name__ == '__main__'")


def imported_modules(file: CodeFile) -> set[str]:
    """Return the absolute names that a file imports, also inside its functions. Some may name no module."""
    try:
        tree = ast.parse(file.source, file.path)
    except SyntaxError, ValueError:  # the import of the file reports this
        return set()

    package = file.module if file.directory else file.module.rpartition(".")[0]
    names = set()
    for node in _reachable_nodes(tree):
        for name in _imported_by(node):
            with suppress(ImportError):  # a relative import leaves the top package
                names.add(resolve_name(name, package))
    return names


def _reachable_nodes(tree: ast.AST) -> Iterator[ast.AST]:
    pending = [tree]
    while pending:
        node = pending.pop()
        yield node
        if isinstance(node, ast.If) and ast.unparse(node.test) in _NEVER_TRUE:
            pending += node.orelse
        else:
            pending += ast.iter_child_nodes(node)


def _imported_by(node: ast.AST) -> list[str]:
    """Return the names that one statement or call imports. A relative name starts with dots."""
    match node:
        case ast.Import(names=aliases):
            return [alias.name for alias in aliases]
        case ast.ImportFrom(module=module, names=aliases, level=level):
            parent = "." * level + (module or "")
            prefix = f"{parent}." if module else parent
            return [parent, *(prefix + alias.name for alias in aliases if alias.name != "*")]
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name), args=[argument, *_]):
            return _named_by(argument) if name in _IMPORT_FUNCTIONS else []
    return []


def _named_by(argument: ast.expr) -> list[str]:
    """Return the names that an argument of import_module() may have, such as "layers" or f"layers.{kind}"."""
    match argument:
        case ast.Constant(value=str(name)):
            return [name]
        case (
            ast.JoinedStr(values=[ast.Constant(value=str(prefix)), *_])
            | ast.BinOp(left=ast.Constant(value=str(prefix)))
        ) if "." in prefix:
            return [prefix.rpartition(".")[0] + ANY_MODULE]
    return []
