"""The job file: its schema, its validation, and the plan that a run is built from.

Interface: `load_job` and `parse_job` validate a job file, and `resolve` turns the result into a `plan.Plan`.
`stream` opens a plan's data, and `warmup` compiles its kernels.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.job.job_file import LoadedJob, job_schema, load_job, parse_job
    from trilith.job.planner import resolve
else:

    def __getattr__(name: str) -> object:
        """Import these names on first use, so that `job.errors` and `--help` do not load numba."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(
            import_module(".planner" if name == "resolve" else ".job_file", __name__), name
        )


__all__ = ["LoadedJob", "job_schema", "load_job", "parse_job", "resolve"]
