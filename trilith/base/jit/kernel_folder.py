"""Read and write folders of kernels that were compiled ahead of time.

kernels.json records the sources, library versions and target CPU. Each kernel signature has one file, which
holds a checksum and numba's code (see base.jit.numba_private). Nothing depends on paths, owners or file times.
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
from trilith.base.errors import OperationalError, PsError
from trilith.base.jit.kernel_target import AVX2, AVX512, AVX512_KERNELS, Target

if TYPE_CHECKING:
    from collections.abc import Sequence

logger = logging.getLogger(__name__)

VARIABLE = "TRILITH_KERNELS"
# The folder that `make wheel` adds to the package. A source installation has none.
WHEEL_KERNELS = PACKAGE_ROOT / "precompiled"
_CONTENTS = "kernels.json"
_SUFFIX = ".kernel"
_CHECKSUM_BYTES = 16


class KernelFolderError(PsError, OperationalError):
    """A folder of precompiled kernels cannot be read or written."""


class KernelFolder:
    """A folder of kernels compiled for one target CPU from the current sources and libraries."""

    def __init__(self, path: Path, target: Target) -> None:
        self.path = path
        self.target = target
        self._contents = {"made_with": _build_environment(), "target": asdict(target)}
        self._has_reported = False

    def read(self, kernel: str, types: str) -> bytes | None:
        """Return a kernel's compiled code for these argument types, or None if it is missing or corrupt."""
        file = self._kernel_path(kernel, types)
        try:
            data = file.read_bytes()
        except FileNotFoundError:
            self.record_miss(kernel, types, "is missing")
            return None
        except OSError as error:
            self.record_miss(kernel, types, f"cannot be read ({error.strerror})")
            return None
        checksum = data[:_CHECKSUM_BYTES]
        code = data[_CHECKSUM_BYTES:]
        if checksum != _checksum(file, code):
            self.record_miss(kernel, types, "is corrupt")
            return None
        return code

    def record_miss(self, kernel: str, types: str, why: str) -> None:
        """Log that a kernel could not be loaded from this folder. Only the first miss is a warning."""
        logger.debug("kernel %s(%s) %s", kernel, types, why)
        # No folder has the kernels of trilith.torch (see base.jit.signatures).
        if not self._has_reported and not kernel.startswith("torch."):
            self._has_reported = True
            _warn(self.path, f"kernel {kernel} {why}")

    def _kernel_path(self, kernel: str, types: str) -> Path:
        """Return a kernel's file path, which includes a hash of the library versions and target CPU."""
        key = _digest(json.dumps([self._contents, types], sort_keys=True).encode())
        variant = "-avx512" if self._uses_avx512(kernel) else ""
        return self.path / f"{kernel}{variant}-{key.hex()}{_SUFFIX}"

    def _uses_avx512(self, kernel: str) -> bool:
        """Return whether to read the AVX-512 version, which a folder for AVX2 has for a few kernels."""
        return kernel in AVX512_KERNELS and self.target == AVX2 and not AVX512.missing_features()


class WritableKernelFolder(KernelFolder):
    """A cache folder of compiled numba kernels, to which this process adds the kernels that it compiles.

    If read() misses a kernel, numba compiles it or loads it from its own cache, and base.jit.numba_private passes
    the code to add_kernel(). save() then writes the code of every miss, and adds their number to `added`.
    """

    def __init__(self, path: Path, target: Target, *, writes_avx512: bool = False) -> None:
        """Create the folder, and delete kernels of other versions or targets. Raises KernelFolderError.

        writes_avx512: Whether this process compiles the kernels' AVX-512 versions (see base.jit.avx512).
        """
        super().__init__(path, target)
        self.added = 0
        self._writes_avx512 = writes_avx512
        # The entries of both are identified by a kernel's name and its argument types.
        self._cache_misses: set[tuple[str, str]] = set()
        self._offered_code: dict[tuple[str, str], bytes] = {}

        contents = json.dumps(self._contents, indent=2).encode()
        try:
            path.mkdir(parents=True, exist_ok=True)
            is_own_empty_folder = not any(path.iterdir()) and path.stat().st_uid == os.getuid()
            if is_own_empty_folder:
                path.chmod(path.stat().st_mode | 0o055)  # other users may read a new folder

            stored = (path / _CONTENTS).read_bytes() if (path / _CONTENTS).exists() else b""
            looks_foreign = bool(stored) and b'"made_with"' not in stored
            if looks_foreign and not self.files():
                raise KernelFolderError(
                    f"Trilith did not write {path / _CONTENTS}; use another folder"
                )
            if stored != contents:
                for file in self.files():
                    file.unlink()
            write_atomically(path / _CONTENTS, contents)
        except OSError as error:
            raise self._write_error(error) from error

    def files(self) -> Sequence[Path]:
        """Return the folder's kernel files, sorted."""
        key_pattern = "[0-9a-f]" * (2 * _CHECKSUM_BYTES)  # the hash in _kernel_path(), in hex
        return sorted(self.path.glob(f"*-{key_pattern}{_SUFFIX}"))

    def record_miss(self, kernel: str, types: str, why: str) -> None:
        del why
        self._cache_misses.add((kernel, types))

    def add_kernel(self, kernel: str, types: str, code: bytes, cpu: str) -> None:
        """Buffer a newly compiled kernel for save(), if it targets the folder's CPU."""
        if cpu == (AVX512 if self._writes_avx512 else self.target).cpu:
            self._offered_code[kernel, types] = code

    def save(self) -> None:
        """Write the newly compiled kernels to the folder. Raises KernelFolderError on failure."""
        if lost := self._cache_misses - self._offered_code.keys():
            kernel, _ = min(lost)
            raise KernelFolderError(
                f"numba {_build_environment()['numba']} did not export kernel {kernel} for "
                f"{self.target.cpu}; install a supported numba version or a newer Trilith"
            )
        try:
            for key in self._cache_misses:
                file = self._kernel_path(*key)
                code = self._offered_code[key]
                write_atomically(file, _checksum(file, code) + code)
        except OSError as error:
            raise self._write_error(error) from error
        self.added += len(self._cache_misses)
        self._cache_misses = set()
        self._offered_code = {}

    def _uses_avx512(self, kernel: str) -> bool:
        del kernel
        return self._writes_avx512

    def _write_error(self, error: OSError) -> KernelFolderError:
        return KernelFolderError(
            f"cannot write to {self.path}: {error.strerror}; choose a writable folder with free space"
        )


def open_kernel_folder(path: Path) -> KernelFolder:
    """Open a kernel folder. Raises KernelFolderError if this process cannot run its kernels."""
    try:
        contents = json.loads((path / _CONTENTS).read_bytes())
        built_with = dict(contents["made_with"])
        target = Target(contents["target"]["cpu"], tuple(map(str, contents["target"]["needs"])))
    except OSError as error:
        raise KernelFolderError(
            f"the kernel folder's {_CONTENTS} cannot be read ({error.strerror})"
        ) from error
    except (ValueError, KeyError, TypeError) as error:
        raise KernelFolderError(f"the kernel folder's {_CONTENTS} is corrupt") from error

    for name, current in _build_environment().items():
        if built_with.get(name) != current:
            raise KernelFolderError(
                f"the kernel folder was built with {name} {built_with.get(name)}, but this process has {current}"
            )
    if lacking := target.missing_features():
        raise KernelFolderError(
            f"the kernel folder was built for {target.cpu}, but this CPU lacks {', '.join(lacking)}"
        )
    return KernelFolder(path, target)


# This holds at most one folder, that of use_writable_folder().
_filling: list[WritableKernelFolder] = []


def use_writable_folder(folder: WritableKernelFolder) -> None:
    """Load kernels from `folder`, and add missing ones to it. Call this before importing any kernel."""
    _filling[:] = [folder]


@cache
def active_kernel_folder() -> KernelFolder | None:
    """Return the first usable folder of TRILITH_KERNELS and the wheel, or None. Log each unusable one.

    If the variable is set but empty, no folder is used.
    """
    if _filling:
        return _filling[0]

    # After a warning, the variable is changed so that child processes do not repeat it. Deleting it skips the
    # configured folder, and emptying it skips the wheel's too.
    if configured_path := os.environ.get(VARIABLE):
        if folder := _open_or_warn(Path(configured_path).absolute()):
            return folder
        del os.environ[VARIABLE]

    if VARIABLE not in os.environ and WHEEL_KERNELS.is_dir():
        if folder := _open_or_warn(WHEEL_KERNELS):
            return folder
        os.environ[VARIABLE] = ""
    return None


def _open_or_warn(path: Path) -> KernelFolder | None:
    try:
        return open_kernel_folder(path)
    except KernelFolderError as error:
        _warn(path, str(error))
        return None


def _warn(path: Path, problem: str) -> None:
    if path == WHEEL_KERNELS:
        source = "the wheel"
        remedy = f"Install a wheel that was built for this machine, or run `trilith warm-up --out {path}`"
    else:
        source = f"{VARIABLE}={path}"
        remedy = f"Run `trilith warm-up JOB.yaml --out {path}` with this installation, on a similar machine"
    logger.warning(
        "cannot load kernels from %s: %s. Compiling them instead can take a minute. %s",
        *(source, problem, remedy),
    )


@cache
def _build_environment() -> dict[str, str]:
    """Return the platform, library versions and source hash that compiled kernels depend on."""
    from importlib.metadata import version

    sources = [
        *sorted(PACKAGE_ROOT.glob("*/kernels/*.py")),
        *sorted(PACKAGE_ROOT.glob("*/*/kernels/*.py")),
        *sorted(Path(__file__).parent.glob("*.py")),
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


def write_atomically(file: Path, data: bytes) -> None:
    """Replace a file, so that readers see either its old or its new contents."""
    descriptor, name = tempfile.mkstemp(dir=file.parent, prefix=".writing-")
    try:
        with os.fdopen(descriptor, "wb") as opened:
            opened.write(data)
            os.fchmod(descriptor, 0o644)
        Path(name).replace(file)
    finally:
        Path(name).unlink(missing_ok=True)
