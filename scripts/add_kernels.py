# ruff: noqa: INP001, T201  # a command, not a package
"""Add a folder of `trilith warm-up --out` to a wheel, for `make wheel` (docs/design/library.md#builds)."""

from __future__ import annotations

import argparse
import base64
import csv
import hashlib
import io
import platform
import sys
from importlib.metadata import version
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from trilith.base import PACKAGE_ROOT
from trilith.base.jit.kernel_folder import (
    WHEEL_KERNELS,
    KernelFolderError,
    open_kernel_folder,
    write_atomically,
)


def add_kernels(wheel: Path, folder: Path) -> None:
    """Add the kernels to the wheel, and pin their libraries. Raises KernelFolderError if they are outdated."""
    if open_kernel_folder(folder).target.cpu == "generic" and platform.machine() == "x86_64":
        print("warning: the kernels do not use AVX2; build the wheel on a CPU that has it")
    with ZipFile(wheel) as plain:
        files = {name: plain.read(name) for name in plain.namelist()}
        date_time = plain.infolist()[0].date_time
    [record] = (name for name in files if name.endswith(".dist-info/RECORD"))
    metadata = record.replace("/RECORD", "/METADATA")
    files[metadata] = files[metadata].replace(b"Requires-Dist:", _pins() + b"Requires-Dist:", 1)
    inside = WHEEL_KERNELS.relative_to(PACKAGE_ROOT.parent).as_posix()
    # The pattern leaves out the temporary files of an interrupted warm-up.
    kernels = {f"{inside}/{file.name}": file.read_bytes() for file in sorted(folder.glob("[!.]*"))}
    del files[record]
    files = kernels | files  # .dist-info stays last
    files[record] = _record_of(files, record)
    packed = io.BytesIO()
    with ZipFile(packed, "w") as archive:
        for name, data in files.items():
            entry = ZipInfo(name, date_time)
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, data, ZIP_DEFLATED)
    write_atomically(wheel, packed.getvalue())


def _pins() -> bytes:
    """Return requirements for this numba and llvmlite, which apply only if the kernels can run."""
    marker = (
        f'python_version == "{sys.version_info.major}.{sys.version_info.minor}" '
        f'and sys_platform == "{sys.platform}" and platform_machine == "{platform.machine()}"'
    )
    lines = (
        f"Requires-Dist: {name}=={version(name)}; {marker}\n" for name in ("numba", "llvmlite")
    )
    return "".join(lines).encode()


def _record_of(files: dict[str, bytes], record: str) -> bytes:
    """Return a wheel's RECORD file, which has the hash and size of every other file."""
    text = io.StringIO()
    rows = csv.writer(text, lineterminator="\n")
    for name, data in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=")
        rows.writerow([name, f"sha256={digest.decode()}", len(data)])
    rows.writerow([record, "", ""])
    return text.getvalue().encode()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheel", type=Path)
    parser.add_argument("folder", type=Path)
    options = parser.parse_args()
    try:
        add_kernels(options.wheel, options.folder)
    except KernelFolderError as error:
        sys.exit(f"{error}; run `trilith warm-up --out {options.folder}`")


if __name__ == "__main__":
    main()
