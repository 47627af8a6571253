"""Read the files of a checkout and their changes from Git."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class Change:
    """The two versions of a file. A version that does not exist is empty."""

    path: str
    old: str
    new: str


class Repository:
    """A checkout. All paths are relative to its root."""

    def __init__(self, root: Path = ROOT) -> None:
        self.root = root

    @cached_property
    def files(self) -> list[str]:
        """The files that Git tracks or would track."""
        listed = self._paths("ls-files", "--cached", "--others", "--exclude-standard")
        return sorted(path for path in listed if (self.root / path).is_file())

    @cached_property
    def sources(self) -> dict[str, str]:
        """The text of each Python file."""
        return {path: self._read(path) for path in self.files if path.endswith(".py")}

    def changes(self, since: str) -> list[Change]:
        """Return the changes from a commit to the working tree, or those of a range `A..B`.

        Raises CalledProcessError for an unknown commit.
        """
        first, _, last = since.partition("..")
        if last.startswith("."):  # A...B starts at the common ancestor
            last = last[1:] or "HEAD"
            command = ["git", "merge-base", first, last]
            first = subprocess.check_output(command, cwd=self.root, text=True).strip()
        paths = self._paths("diff", "--name-only", "--no-renames", since, "--")
        if not last:
            paths += self._paths("ls-files", "--others", "--exclude-standard")
        return [Change(path, self._read(path, first), self._read(path, last)) for path in paths]

    def _read(self, path: str, commit: str = "") -> str:
        if commit:
            command = ["git", "show", f"{commit}:{path}"]
            data = subprocess.run(command, cwd=self.root, capture_output=True, check=False).stdout
        else:
            data = (self.root / path).read_bytes() if (self.root / path).is_file() else b""
        return data.decode(errors="replace")

    def _paths(self, command: str, *arguments: str) -> list[str]:
        output = subprocess.check_output(["git", command, "-z", *arguments], cwd=self.root)
        return output.decode().split("\0")[:-1]


def is_test_file(path: str) -> bool:
    return path.startswith("tests/") and Path(path).match("test_*.py")


def file_of(name: str) -> str:
    """Return the file of a test or a definition, which are both named `path::name`."""
    return name.partition("::")[0]


def function_of(test: str) -> str:
    """Return the name of a test without its parameters."""
    return test.partition("[")[0]
