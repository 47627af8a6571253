"""Compile every kernel that a job can call, whatever its data and requests are."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from trilith.base.jit.parallel import run_with_parallel_jit
from trilith.base.jit.signatures import all_kernels, signatures_of
from trilith.job.warmup import warm_up_tasks

if TYPE_CHECKING:
    from trilith.job.plan import JobConfig

# These kernels compile slowest. The plan's warm-up compiles them if the plan needs them.
_BY_PLAN = ("ps.kernels.examples.", "ps.kernels.logistic.")


def precompile_kernels(plan: JobConfig | None) -> None:
    """Compile the numba kernels for one job, or for any job if None, on all cores."""
    kernels = all_kernels()
    names = [name for name in kernels if not name.startswith(_BY_PLAN)]
    if plan is None:
        slowest = [name for name in kernels if name.startswith(_BY_PLAN)]
        names = slowest + names

    tasks = [] if plan is None else warm_up_tasks(plan, "everything")
    tasks += [partial(_compile_signatures, name, kernels[name]) for name in names]
    run_with_parallel_jit(tasks)


def _compile_signatures(name: str, kernel: Any) -> None:
    for signature in signatures_of(name):
        kernel.compile(signature)
