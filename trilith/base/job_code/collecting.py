"""Read the local Python files that a module needs. Nothing is imported, and no other file is read."""

from __future__ import annotations

import pkgutil
import sys
from importlib.machinery import PathFinder
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.job_code.files import CodeFile, JobCode
from trilith.base.job_code.installations import is_installation
from trilith.base.job_code.statements import ANY_MODULE, imported_modules

if TYPE_CHECKING:
    from collections.abc import Iterable
    from importlib.machinery import ModuleSpec

    from trilith.base.job_code.files import Entry

# Every process has its own main module, and the check of the machines compares Trilith itself.
_NEVER_COPIED = ("__main__", "trilith")


def collect_code(entry: Entry, also: Iterable[str] = ()) -> JobCode:
    """Copy an entry's module, the modules in `also`, and the local files that these import."""
    collector = _Collector(Path(entry.folder))
    collector.add([entry.module, *also])
    return JobCode((entry,), tuple(collector.files()))


class _Collector:
    """Follows imports through the files of a job's folder and of sys.path, except installed ones."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder.absolute()
        # None marks a name that has been looked up, and is no local module.
        self._found: dict[str, CodeFile | None] = {}
        self._unparsed: list[CodeFile] = []

    def files(self) -> list[CodeFile]:
        return [file for _, file in sorted(self._found.items()) if file is not None]

    def add(self, names: Iterable[str]) -> None:
        for name in names:
            self._visit(name)
        while self._unparsed:
            for name in imported_modules(self._unparsed.pop()):
                if name.endswith(ANY_MODULE):
                    self._visit_members(name.removesuffix(ANY_MODULE))
                else:
                    self._visit(name)

    def _visit_members(self, package: str) -> None:
        file = self._visit(package)
        if file is not None and file.directory is not None:
            for member in pkgutil.iter_modules([file.directory]):
                self._visit(f"{package}.{member.name}")

    def _visit(self, name: str) -> CodeFile | None:
        """Read a module and its parent packages once. Return None if it is not local."""
        if name not in self._found:
            file = self._found[name] = self._read(name)
            if file is not None:
                self._unparsed.append(file)
        return self._found[name]

    def _read(self, name: str) -> CodeFile | None:
        if not name or name in _NEVER_COPIED:
            return None

        parent_name, _, last_name = name.rpartition(".")
        if parent_name:
            parent = self._visit(parent_name)
            if parent is None or parent.directory is None:
                return None
            directories = [parent.directory]
        else:
            directories = [str(self._folder), *sys.path]

        # Python does not look for a module again once it has imported it.
        if name in sys.modules:
            spec = getattr(sys.modules[name], "__spec__", None)
        else:
            spec = PathFinder.find_spec(last_name, directories)

        path = None if spec is None else _source_path(spec)
        if path is None or is_installation(_import_root(path, name), self._folder):
            return None
        if path.is_dir():
            return CodeFile(name, str(path), b"")
        try:
            return CodeFile(name, str(path), path.read_bytes())
        except OSError:  # the file is in an archive, or has been deleted since its import
            return None


def _source_path(spec: ModuleSpec) -> Path | None:
    """Return a module's Python file, or the directory of a package without one. Other modules give None."""
    if spec.origin is not None:
        return Path(spec.origin).absolute() if spec.origin.endswith(".py") else None
    directories = list(spec.submodule_search_locations or ())
    return Path(directories[0]).absolute() if directories else None


def _import_root(path: Path, name: str) -> Path:
    """Return the directory that holds the top package of the module at `path`."""
    root = path.parent if path.name == "__init__.py" else path
    for _ in name.split("."):
        root = root.parent
    return root
