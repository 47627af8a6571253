"""Errors of the training loop. Errors of sources and sinks are in `ingest.errors`."""

from typing import TYPE_CHECKING

from trilith._moved import make_forwarding_getattr
from trilith.base.errors import OperationalError
from trilith.ingest.errors import WorkerError


class MetricsError(WorkerError, OperationalError):
    """Metrics cannot be merged or restored, because their shapes differ or the saved state is invalid."""


class WorkerStateError(WorkerError, OperationalError):
    """A serialized worker state is invalid, or a state is too large to save."""


class GuardError(WorkerError, OperationalError):
    """A guard's saved state is invalid or describes different columns."""


if not TYPE_CHECKING:
    __getattr__ = make_forwarding_getattr(__name__, "trilith.ingest.errors")
