"""Decide whether a single-process job answers requests in a child process or in threads (docs/design/replicas.md#processes)."""

from __future__ import annotations

from dataclasses import replace
from resource import RLIM_INFINITY, RLIMIT_FSIZE, getrlimit
from typing import TYPE_CHECKING

from trilith.base.system import has_memory_files

if TYPE_CHECKING:
    from trilith.job.plan import Plan
    from trilith.job.schema.settings import JobSettings


def threaded_serving_reason(settings: JobSettings) -> str:
    """Return why `trilith serve` cannot give each replica one child process, or "" if it can.

    The child gets only built-in code and the shared embeddings. Other code may not survive a fork, and other
    weights would be in memory twice.
    """
    serve = settings.serve
    obstacles = {
        "serve.processes is set": serve.processes is not None,
        "serve.parts is set": serve.parts > 1,
        "the job has a base model": settings.base is not None,
        "the job has computed columns": settings.computed,
        "the job loads a PyTorch module or a text encoder": serve.modules
        or settings.model.dependencies
        or any(hasattr(feature, "encoder") for feature in settings.features),
        "this system has no shared memory files": not has_memory_files(),
        "ulimit -f limits shared memory files": getrlimit(RLIMIT_FSIZE)[0] != RLIM_INFINITY,
    }
    return next((why for why, applies in obstacles.items() if applies), "")


def with_serving_process(plan: Plan, settings: JobSettings) -> Plan:
    """Return the plan with a child process for each replica, or with the reason why there is none."""
    why = threaded_serving_reason(settings)
    return replace(plan, serve=replace(plan.serve, in_child=not why, why_in_threads=why))
