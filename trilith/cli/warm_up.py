"""The `trilith warm-up` command: compile kernels ahead of time, into the cache or a portable folder."""

from __future__ import annotations

import json
import os
from contextlib import ExitStack
from pathlib import Path  # noqa: TC003  # typer reads annotations when it runs
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.options import Plain, Quiet
from trilith.cli.run_setup import exit_if_starting, run_unless_stopped

if TYPE_CHECKING:
    from trilith.base.jit.kernel_folder import WritableKernelFolder

_NAME = "warm-up"


def warm_up(
    job_file: Annotated[
        Path | None,
        typer.Argument(
            metavar="[JOB.yaml]",
            help="Compile only the kernels that this job needs. Default: the kernels for any job.",
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            metavar="DIR",
            file_okay=False,
            help="Write the kernels to this folder, for use with TRILITH_KERNELS=DIR. Default: this "
            "machine's cache.",
        ),
    ] = None,
    native: Annotated[
        bool,
        typer.Option(
            "--native",
            help="With --out, compile for this machine's CPU. Default: portable code (x86-64-v3 on x86, "
            "otherwise generic).",
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Compile the numba kernels ahead of time, so that jobs start in seconds.

    This needs only the job file and the Python modules it refers to, not the data, store, broker or tokens.
    The --out folder can be copied into a container image and used read-only with the same versions of Python,
    numba and Trilith. Kernels already in the folder are kept if they match these versions.

    \b
    Examples:
      trilith warm-up
      trilith warm-up my-job.yaml --out /opt/kernels
      TRILITH_KERNELS=/opt/kernels trilith serve my-job.yaml
    """
    from trilith.base.clock import SystemClock
    from trilith.base.jit.kernel_folder import VARIABLE
    from trilith.cli.reporter import open_reporter
    from trilith.cli.signals import StopOnSignal

    clock = SystemClock()
    began_s = clock.monotonic_s()
    # VARIABLE is TRILITH_KERNELS, which names a folder of compiled kernels. Kernels found there would not be
    # compiled, so ignore that folder. An empty value stays, because it turns off the wheel's kernels.
    if os.environ.get(VARIABLE):
        del os.environ[VARIABLE]

    with (
        exit_on_error(_NAME, as_json=as_json),
        StopOnSignal() as signals,
        exit_if_starting(_NAME, signals, is_done=False),
        open_reporter(_NAME, plain=plain, quiet=quiet) as reporter,
        ExitStack() as stack,
    ):
        folder = None if out is None else _prepare_kernel_folder(out, stack, native=native)
        reporter.show_step("checking the kernels")
        run_unless_stopped(lambda: _compile_kernels(job_file, folder), signals.stop)
        _print_summary(folder, clock.monotonic_s() - began_s, as_json=as_json)


def _prepare_kernel_folder(out: Path, stack: ExitStack, *, native: bool) -> WritableKernelFolder:
    """Prepare the output folder and set numba's target CPU. Call this before importing numba."""
    from trilith.base.jit.kernel_folder import VARIABLE, WritableKernelFolder, use_writable_folder
    from trilith.base.jit.kernel_target import native_target, portable_target

    # Child processes must compile each kernel, and not load it from the wheel.
    os.environ[VARIABLE] = ""
    target = native_target() if native else portable_target()
    if native:
        for name in ("NUMBA_CPU_NAME", "NUMBA_CPU_FEATURES"):
            os.environ.pop(name, None)
    else:
        os.environ.update(
            NUMBA_CPU_NAME=target.cpu,
            NUMBA_CPU_FEATURES="",
            # Other machines may not have the SVML library.
            NUMBA_DISABLE_INTEL_SVML="1",
            # Keep the portable code out of the regular cache.
            NUMBA_CACHE_DIR=stack.enter_context(TemporaryDirectory(prefix="trilith-")),
        )

    folder = WritableKernelFolder(out.absolute(), target)
    use_writable_folder(folder)
    return folder


def _compile_kernels(job_file: Path | None, folder: WritableKernelFolder | None) -> None:
    """Compile one job's kernels, or those for any job. A folder for AVX2 also gets AVX-512 kernels."""
    from trilith.base.jit.avx512 import add_avx512_kernels
    from trilith.base.jit.kernel_target import AVX2
    from trilith.job.ahead.compiling import precompile_kernels
    from trilith.job.ahead.standalone_plan import load_standalone_plan

    precompile_kernels(None if job_file is None else load_standalone_plan(job_file))
    if folder is not None:
        folder.save()
        if folder.target == AVX2:
            add_avx512_kernels(folder)


def _print_summary(folder: WritableKernelFolder | None, took_s: float, *, as_json: bool) -> None:
    from trilith.base.jit.kernel_folder import WHEEL_KERNELS, active_kernel_folder

    summary: dict[str, object] = dict.fromkeys(("folder", "target", "kernels", "added", "bytes"))
    place = "this machine's cache" if active_kernel_folder() is None else "the installed wheel"
    message = f"kernels are in {place}, after {took_s:.0f} s"
    if folder is not None:
        files = folder.files()
        size = sum(file.stat().st_size for file in files)
        summary.update(
            folder=str(folder.path),
            target=folder.target.cpu,
            kernels=len(files),
            added=folder.added,
            bytes=size,
        )
        message = f"{len(files)} kernels for {folder.target.cpu} ({folder.added} new, {size / 1e6:.1f} MB) after {took_s:.0f} s"
        if folder.path.resolve() != WHEEL_KERNELS.resolve():
            message += f"; set TRILITH_KERNELS={folder.path}"

    typer.echo(json.dumps({**summary, "took_s": round(took_s, 3)}) if as_json else message)
