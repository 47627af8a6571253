"""The job file: its schema, its validation, and the plan that a run is built from.

Interface: `load_job` and `parse_job` validate a job file, and `resolve_plan` turns the result into a `plan.Plan`.
`planner.resolve_job_config` opens no source, and `spec_builder.build_spec` builds only the `model_spec.ModelSpec`. The steps
are `schema` (the keys), `tasks`, `recipe` (the model) and `opening` (data and services).
`warmup` compiles a job's kernels.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.job.planner import resolve_plan
    from trilith.job.schema.job_file import LoadedJob, job_schema, load_job, parse_job
else:

    def __getattr__(name: str) -> object:
        """Import these names on first use, so that `job.errors` and `--help` do not load numba."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(
            import_module(".planner" if name == "resolve_plan" else ".schema.job_file", __name__),
            name,
        )


__all__ = ["LoadedJob", "job_schema", "load_job", "parse_job", "resolve_plan"]
