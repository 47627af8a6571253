"""Identify the source of a user's class or function, so that a checkpoint shows whether it was edited."""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from functools import cache
from operator import attrgetter
from typing import TYPE_CHECKING

from xxhash import xxh3_64_hexdigest

if TYPE_CHECKING:
    from collections.abc import Callable


def source_digest(name: str) -> str | None:
    """Return a hash of the imported MODULE:NAME, or None if it has no source. Nothing is imported.

    Comments, docstrings and formatting do not count, and neither does the code that it calls.
    """
    module, _, attribute = name.partition(":")
    try:
        code = attrgetter(attribute)(sys.modules[module])
    except (KeyError, AttributeError):
        return None

    has_source = inspect.isclass(code) or inspect.isfunction(code)
    return _hash_source(code) if has_source else None


@cache
def _hash_source(code: Callable[..., object]) -> str | None:
    """Hash the source once, because its file may change while the imported code stays."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(code)))
    except (OSError, TypeError, SyntaxError):  # as for code from a prompt, or a lambda
        return None

    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
            del node.body[0]
    return xxh3_64_hexdigest(ast.unparse(tree).encode())
