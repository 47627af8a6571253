"""A copy of a job's Python files, as a value that can be sent to other processes."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable

_HASH_DIGITS = 12


class Entry(NamedTuple):
    """A module that a job file names, and the folder that is searched for it before sys.path."""

    module: str
    folder: str

    @classmethod
    def of(cls, reference: str, folder: Path) -> Entry:
        """Return the entry of a class or function, given as MODULE:NAME."""
        return cls(reference.partition(":")[0], str(folder))


@dataclass(frozen=True, slots=True)
class CodeFile:
    """The source of one module.

    path: The file on the machine that read it. For a package without __init__.py, it is the directory.
    """

    module: str
    path: str
    source: bytes = field(repr=False)

    @property
    def is_namespace(self) -> bool:
        return not self.path.endswith(".py")

    @property
    def directory(self) -> str | None:
        """The directory of the module's submodules, or None if it is no package."""
        path = Path(self.path)
        if self.is_namespace:
            return self.path
        return str(path.parent) if path.name == "__init__.py" else None

    def is_edited(self) -> bool:
        """Return whether the file on this machine is missing, or differs from this copy."""
        try:
            return not self.is_namespace and Path(self.path).read_bytes() != self.source
        except OSError:
            return True


@dataclass(frozen=True)
class JobCode:
    """The modules that a job names, and the local files that they need. Each module has at most one file."""

    entries: tuple[Entry, ...] = ()
    files: tuple[CodeFile, ...] = ()

    @classmethod
    def merge(cls, copies: Iterable[JobCode]) -> JobCode:
        """Combine several copies. If they have the same module, the first one wins."""
        entries: set[Entry] = set()
        files: dict[str, CodeFile] = {}
        for copy in copies:
            entries.update(copy.entries)
            files = copy.by_module | files
        return cls(tuple(sorted(entries)), tuple(files[name] for name in sorted(files)))

    @cached_property
    def by_module(self) -> dict[str, CodeFile]:
        return {file.module: file for file in self.files}

    @property
    def hash(self) -> str:
        """A hash of the modules' names and sources, or "" if there are none. It does not depend on their folder."""
        if not self.files:
            return ""
        digest = sha256()
        for name, file in sorted(self.by_module.items()):
            digest.update(f"{name} {len(file.source)}\n".encode())
            digest.update(file.source)
        return digest.hexdigest()[:_HASH_DIGITS]

    def is_edited(self) -> bool:
        return any(file.is_edited() for file in self.files)

    def changed_modules(self, other: JobCode) -> list[str]:
        """Return the modules that only one of the copies has, or whose sources differ."""
        sources = {(file.module, file.source) for file in self.files}
        other_sources = {(file.module, file.source) for file in other.files}
        return sorted({module for module, _ in sources ^ other_sources})
