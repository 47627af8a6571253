"""Add AVX-512 versions of a few kernels to a portable folder (docs/design/library.md#builds).

numba compiles for one CPU in each process, so a child process does this. It runs none of the kernels.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from trilith.base.jit.kernel_folder import (
    KernelFolderError,
    WritableKernelFolder,
    use_writable_folder,
)
from trilith.base.jit.kernel_target import AVX2, AVX512, AVX512_KERNELS


def add_avx512_kernels(folder: WritableKernelFolder) -> None:
    """Add the AVX-512 kernels to a folder that this process has filled for AVX2. Raises KernelFolderError."""
    settings = {"NUMBA_CPU_NAME": AVX512.cpu, "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-P", "-m", __name__, str(folder.path)]
    child = subprocess.run(  # noqa: S603  # this module
        command, env=os.environ | settings, capture_output=True, text=True, check=False
    )
    if child.returncode:
        reason = child.stderr.strip().rpartition("\n")[2] or f"exit code {child.returncode}"
        raise KernelFolderError(
            f"cannot compile for AVX-512 ({reason}); try again, or use --native"
        )
    folder.added += int(child.stdout)  # the child prints the result of _compile()


def _compile(path: Path) -> int:
    """Add the missing kernels to the folder, and return their number."""
    from trilith.base.jit.signatures import all_kernels, signatures_of

    folder = WritableKernelFolder(path, AVX2, writes_avx512=True)
    use_writable_folder(folder)
    kernels = all_kernels()
    for name in AVX512_KERNELS:
        for signature in signatures_of(name):
            kernels[name].compile(signature)
    folder.save()
    return folder.added


if __name__ == "__main__":
    sys.stdout.write(str(_compile(Path(sys.argv[1]))))
