"""A fingerprint of the running code, used to check that all processes of a job run the same version."""

from __future__ import annotations

import os
import sys
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING

import xxhash

from trilith.base import PACKAGE_ROOT

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


@cache
def code_fingerprint() -> str:
    """Return the Trilith version, Python version and source hash, such as `0.2.0 py3.14 6f0e…`.

    The result is cached. Equal fingerprints mean identical Trilith sources under the same Python x.y.
    """
    python = f"py{sys.version_info.major}.{sys.version_info.minor}"
    return f"{_base_version()} {python} {sources_hash(PACKAGE_ROOT)}"


def sources_hash(root: Path) -> str:
    """Hash the paths and contents of the .py files under `root` to 16 hex digits."""
    digest = xxhash.xxh3_64()
    # The entries are walked one by one, because os.walk(root) would skip the packages that are symbolic links.
    for entry in sorted(root.iterdir()):
        is_module = entry.suffix == ".py" and entry.is_file()
        paths = [str(entry)] if is_module else _iter_source_files(str(entry))
        for path in paths:
            with open(path, "rb", buffering=0) as file:  # noqa: PTH123  pathlib takes twice as long
                source = file.read()
            # Include the length, so that the boundary between paths and contents is unambiguous.
            digest.update(f"{path.removeprefix(str(root))}\0{len(source)}\0".encode())
            digest.update(source)
    return digest.hexdigest()


def _iter_source_files(package: str) -> Iterator[str]:
    """Yield the paths of the .py files under a folder, in a fixed order."""
    for folder, folders, files in os.walk(package):
        folders[:] = sorted({*folders} - {"__pycache__"})
        yield from (f"{folder}/{name}" for name in sorted(files) if name.endswith(".py"))


def format_fingerprint(fingerprint: str) -> str:
    """Format a code fingerprint for an error message."""
    release, python, sources = fingerprint.split(" ")
    return f"trilith {release} on Python {python.removeprefix('py')}, sources {sources}"


def _base_version() -> str:
    """Return the version without its build suffix, which can differ between copies of one source tree."""
    try:
        return ".".join(version("trilith").split(".")[:3])
    except PackageNotFoundError:  # from a checkout that was never installed
        return "unknown"
