"""Job files: YAML that says what to learn from, how to learn, and where to serve."""

from trilith.job.job_file import Job, job_schema, load_job, parse_job
from trilith.job.resolve import resolve

__all__ = ["Job", "job_schema", "load_job", "parse_job", "resolve"]
