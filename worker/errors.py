"""Errors of the training loop. Errors of sources and sinks are in `ingest.errors`."""

from trilith.base.errors import OperationalError
from trilith.ingest.errors import WorkerError


class MetricsError(WorkerError, OperationalError):
    """Metrics cannot be merged or restored, because their shapes differ or the saved state is invalid."""


class WorkerStateError(WorkerError, OperationalError):
    """A serialized worker state is invalid, or a state is too large to save."""


class GuardError(WorkerError, OperationalError):
    """A guard's saved state is invalid or describes different columns."""
