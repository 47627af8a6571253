"""Compile every kernel that a job can call, whatever its data and requests are."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.jit.signatures import all_kernels, signatures_of
from trilith.job.warmup import warm_up

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.job.plan import Plan

# These kernels compile slowest. warm_up() compiles them if the plan needs them.
_BY_PLAN = ("ps.kernels.examples.", "ps.kernels.logistic.")


def compile_ahead(plan: Plan | None, on_step: Callable[[str], None]) -> None:
    """Compile the numba kernels for one job, or for any job if None. `on_step` gets progress messages."""
    names = list(kernels := all_kernels())
    if plan is not None:
        warm_up(plan)
        names = [name for name in names if not name.startswith(_BY_PLAN)]
    for number, name in enumerate(names, start=1):
        on_step(f"checking kernel {number} of {len(names)}, {name}")
        for signature in signatures_of(name):
            kernels[name].compile(signature)
