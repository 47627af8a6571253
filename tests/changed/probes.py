"""Instrument the repository, so that each function marks one byte of a shared file when it runs.

Child processes and Ray actors map the same file, so their work counts for the running test.
A probe also costs less than tracing every line, which would slow the real-time tests.
"""

from __future__ import annotations

import ast
import json
import marshal
import os
from pathlib import Path

from tests.changed.definitions import Function, functions_in
from tests.changed.repository import ROOT, Repository

# numba cannot compile a probe. Changes to kernels are traced to their callers instead.
_KERNEL_DECORATORS = {"kernel", "gil_kernel", "inlined", "out_of_line", "intrinsic", "overload"}
# Python removes the built-in `__hits__` at exit, before the last finalizers run.
_PROBE = "try: __hits__[{}] = 1\nexcept NameError: pass"


def instrument(repository: Repository, folder: Path) -> dict[str, str]:
    """Write the instrumented modules and the names of the probes into `folder`. Return the variables that activate them."""
    names: list[str] = []
    data_files = {}
    for path in repository.files:
        if not path.endswith(".py"):
            data_files[str(_imported_path(path))] = data_files[str(ROOT / path)] = len(names)
            names.append(path)
        elif _is_probed(Path(path)):
            _write_module(path, folder, names)
    (folder / "names.json").write_text(json.dumps(names))
    (folder / "data_files.json").write_text(json.dumps(data_files))
    (folder / "hits").write_bytes(bytes(len(names)))
    search_path = [str(Path(__file__).with_name("site")), os.environ.get("PYTHONPATH")]
    return {
        "TRILITH_PROBES": str(folder),
        "TRILITH_PROBE_HITS": str(folder / "hits"),
        "PYTHONPATH": os.pathsep.join(filter(None, search_path)),
    }


def _is_probed(path: Path) -> bool:
    """Leave out kernels, generated code, the recorder itself, and the modules that pytest loads."""
    if path.name.startswith("test_") or path.name == "conftest.py" or "_pb2" in path.name:
        return False
    return "kernels" not in path.parts and path.parts[:2] != ("tests", "changed")


def _imported_path(path: str) -> Path:
    """Return the path by which Python finds a file. Top-level packages such as ps/ are linked into trilith/."""
    is_linked = (ROOT / "trilith" / path.partition("/")[0]).is_symlink()
    return ROOT / "trilith" / path if is_linked else ROOT / path


def _write_module(path: str, folder: Path, names: list[str]) -> None:
    """Add a probe to each function of a module, and append the probes' names to `names`."""
    tree = ast.parse((ROOT / path).read_bytes())
    for name, function in functions_in(tree):
        if not _is_kernel(function):
            first = 0 if ast.get_docstring(function) is None else 1
            probe = ast.parse(_PROBE.format(len(names))).body[0]
            for node in ast.walk(probe):
                ast.copy_location(node, function)
            function.body.insert(first, probe)
            names.append(f"{path}::{name}")
    source = _imported_path(path)
    target = Path(f"{folder}{source}")
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(marshal.dumps(compile(tree, source, "exec", dont_inherit=True)))


def _is_kernel(function: Function) -> bool:
    nodes = (node for decorator in function.decorator_list for node in ast.walk(decorator))
    return any(isinstance(node, ast.Name) and node.id in _KERNEL_DECORATORS for node in nodes)
