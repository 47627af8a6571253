"""A folder of kernels that were compiled ahead of time: what it holds, and whether this process can use it.

kernels.json says what they were compiled of, with and for. Each kernel is a file for each list of argument types: a
checksum, then what base.jit.decorators has from numba. Nothing depends on paths, owners or the times of files.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import platform
import sys
import tempfile
from dataclasses import asdict
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base import PACKAGE_ROOT
from trilith.base.errors import PsError
from trilith.base.jit.kernel_target import Target

if TYPE_CHECKING:
    from collections.abc import Sequence

logger = logging.getLogger(__name__)

VARIABLE = "TRILITH_KERNELS"
_CONTENTS = "kernels.json"
_SUFFIX = ".kernel"
_CHECKSUM_BYTES = 16


class KernelFolderError(PsError):
    """A folder of kernels cannot be read or filled."""


class KernelFolder:
    """Kernels for one target, of these sources and libraries."""

    def __init__(self, path: Path, target: Target) -> None:
        self.path = path
        self.target = target
        self._contents = {"made_with": _made_with(), "target": asdict(target)}
        self._has_told = False

    def read(self, kernel: str, types: str) -> bytes | None:
        """The code of a kernel for arguments of these types; None: it is not there, or damaged, and missed() was told."""
        file = self._file(kernel, types)
        try:
            data = file.read_bytes()
        except FileNotFoundError:
            self.missed(kernel, types, "is missing")
            return None
        except OSError as error:
            self.missed(kernel, types, f"cannot be read ({error.strerror})")
            return None
        checksum, code = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
        if checksum != _checksum(file, code):
            self.missed(kernel, types, "is damaged")
            return None
        return code

    def missed(self, kernel: str, types: str, why: str) -> None:
        """Say that a kernel does not come from here; of all but the first only to who debugs."""
        logger.debug("kernel %s(%s) %s", kernel, types, why)
        if not self._has_told:
            self._has_told = True
            logger.warning(
                "%s=%s: kernel %s %s. It is compiled as usual, and so are any others, which can take a minute: "
                "add them with `trilith warm-up JOB.yaml --out %s`",
                *(VARIABLE, self.path, kernel, why, self.path),
            )

    def _file(self, kernel: str, types: str) -> Path:
        """Files of another version have other names, should one folder be copied over another."""
        key = _digest(json.dumps([self._contents, types], sort_keys=True).encode())
        return self.path / f"{kernel}-{key.hex()}{_SUFFIX}"


class Filling(KernelFolder):
    """A folder that gets the kernels which this process calls and it lacks."""

    def __init__(self, path: Path, target: Target) -> None:
        """Make the folder. Kernels in it stay, unless they are of another version or target. Raises KernelFolderError."""
        super().__init__(path, target)
        self.added = 0
        self._missed: set[tuple[str, str]] = set()
        self._offered: dict[tuple[str, str], bytes] = {}
        contents = json.dumps(self._contents, indent=2).encode()
        try:
            path.mkdir(parents=True, exist_ok=True)
            if not any(path.iterdir()) and path.stat().st_uid == os.getuid():
                path.chmod(path.stat().st_mode | 0o055)
            if not (path / _CONTENTS).exists() or (path / _CONTENTS).read_bytes() != contents:
                for file in self.files():
                    file.unlink()
            _write(path / _CONTENTS, contents)
        except OSError as error:
            raise self._unwritable(error) from error

    def files(self) -> Sequence[Path]:
        """Those of its kernels."""
        return sorted(self.path.glob(f"*-{'[0-9a-f]' * 2 * _CHECKSUM_BYTES}{_SUFFIX}"))

    def missed(self, kernel: str, types: str, why: str) -> None:
        del why
        self._missed.add((kernel, types))

    def offer(self, kernel: str, types: str, code: bytes, cpu: str) -> None:
        """Keep the code of a kernel that was missed until save(), if it is for the folder's processor."""
        if cpu == self.target.cpu:
            self._offered[kernel, types] = code

    def save(self) -> None:
        """Write what was compiled since the last time. Raises KernelFolderError, also if numba did not hand all of it over."""
        if lost := self._missed - self._offered.keys():
            raise KernelFolderError(
                f"numba {_made_with()['numba']} did not hand over kernel {min(lost)[0]} for {self.target.cpu}: "
                "install a numba that is known, or a newer Trilith"
            )
        try:
            for key in self._missed:
                file, code = self._file(*key), self._offered[key]
                _write(file, _checksum(file, code) + code)
        except OSError as error:
            raise self._unwritable(error) from error
        self.added += len(self._missed)
        self._missed, self._offered = set(), {}

    def _unwritable(self, error: OSError) -> KernelFolderError:
        return KernelFolderError(
            f"{self.path} cannot be written: {error.strerror}; name a folder that can, and has room"
        )


def open_folder(path: Path) -> KernelFolder:
    """The folder, if this process can run its kernels. Raises KernelFolderError, which says why not."""
    try:
        contents = json.loads((path / _CONTENTS).read_bytes())
        theirs = dict(contents["made_with"])
        target = Target(contents["target"]["cpu"], tuple(map(str, contents["target"]["needs"])))
    except OSError as error:
        raise KernelFolderError(f"its {_CONTENTS} cannot be read ({error.strerror})") from error
    except (ValueError, KeyError, TypeError) as error:
        raise KernelFolderError(f"its {_CONTENTS} is damaged") from error
    for name, ours in _made_with().items():
        if theirs.get(name) != ours:
            raise KernelFolderError(
                f"it was made with {name} {theirs.get(name)}, and here is {ours}"
            )
    if lacking := target.lacking():
        raise KernelFolderError(
            f"it was made for {target.cpu}, of which this processor lacks {', '.join(lacking)}"
        )
    return KernelFolder(path, target)


_filling: list[Filling] = []


def fill(folder: Filling) -> None:
    """Have this process look there first, and offer it the rest. Call it before a kernel is imported."""
    _filling[:] = [folder]


def is_named() -> bool:
    """Whether this process is to look into a folder."""
    return bool(_filling or os.environ.get(VARIABLE))


@cache
def folder_in_use() -> KernelFolder | None:
    """The folder of this process; None: there is none, or it cannot be used, which the log says."""
    if _filling:
        return _filling[0]
    named = os.environ.get(VARIABLE)
    if not named:
        return None
    try:
        return open_folder(Path(named).absolute())
    except KernelFolderError as error:
        logger.warning(
            "%s=%s cannot be used: %s. Kernels are compiled as usual, which can take a minute: make it with this "
            "installation, by `trilith warm-up JOB.yaml --out %s` on a machine like this one",
            *(VARIABLE, named, error, named),
        )
        # The processes that this one starts would all say the same.
        del os.environ[VARIABLE]
        return None


@cache
def _made_with() -> dict[str, str]:
    """What compiled code depends on, beside the processor."""
    from importlib.metadata import version

    sources = [
        *sorted(PACKAGE_ROOT.glob("*/kernels/*.py")),
        Path(__file__).with_name("decorators.py"),
    ]
    return {
        "system": f"{sys.platform} {platform.machine()}",
        "Python": f"{sys.version_info.major}.{sys.version_info.minor}{sys.abiflags}",
        "numba": version("numba"),
        "llvmlite": version("llvmlite"),
        "Trilith's kernels": _digest(b"".join(file.read_bytes() for file in sources)).hex(),
    }


def _digest(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_CHECKSUM_BYTES).digest()


def _checksum(file: Path, code: bytes) -> bytes:
    return _digest(file.name.encode() + code)


def _write(file: Path, data: bytes) -> None:
    """Whole or not at all, and for every user to read."""
    descriptor, name = tempfile.mkstemp(dir=file.parent, prefix=".writing-")
    try:
        with os.fdopen(descriptor, "wb") as opened:
            opened.write(data)
            os.fchmod(descriptor, 0o644)
        Path(name).replace(file)
    finally:
        Path(name).unlink(missing_ok=True)
