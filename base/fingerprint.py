"""Which code a process runs: processes of one job must all run the same."""

from __future__ import annotations

import sys
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import TYPE_CHECKING

import xxhash

from trilith.base import PACKAGE_ROOT

if TYPE_CHECKING:
    from pathlib import Path


@cache
def code_fingerprint() -> str:
    """Version, Python and a hash of the sources, as of the first call: `0.2.0 py3.11 6f0e…`.

    Two processes with one fingerprint run the same lines of this project under the same Python x.y.
    """
    python = f"py{sys.version_info.major}.{sys.version_info.minor}"
    return f"{_version()} {python} {sources_hash(PACKAGE_ROOT)}"


def sources_hash(root: Path) -> str:
    """16 hex digits over the names and bytes of every .py file of the packages under a folder."""
    digest = xxhash.xxh3_64()
    for package in sorted(root.iterdir()):
        for path in sorted(package.rglob("*.py")):
            source = path.read_bytes()
            # The length, so that no name and no bytes can pass for other ones.
            digest.update(f"{path.relative_to(root).as_posix()}\0{len(source)}\0".encode())
            digest.update(source)
    return digest.hexdigest()


def describe(fingerprint: str) -> str:
    """A fingerprint in words, for people who compare two: version, Python, and which sources."""
    found, python, sources = fingerprint.split(" ")
    return f"trilith {found} on Python {python.removeprefix('py')}, sources {sources}"


def _version() -> str:
    """Without what tells builds apart: a clone and a copy of it build the same sources as two versions."""
    try:
        return ".".join(version("trilith").split(".")[:3])
    except PackageNotFoundError:  # from a checkout that was never installed
        return "unknown"
