"""Errors of the training loop. Errors of sources and sinks are in `ingest.errors`."""

from typing import TYPE_CHECKING

from trilith._moved import forward
from trilith.ingest.errors import WorkerError


class MetricsError(WorkerError):
    """Metrics cannot be merged or restored: they have another shape, or are no state of metrics."""


class WorkerStateError(WorkerError):
    """Bytes are not the state of a worker, or a state is too large to be saved."""


class GuardError(WorkerError):
    """What a guard is to go on from is not what one has learned, or of other columns."""


if not TYPE_CHECKING:
    __getattr__ = forward(__name__, "trilith.ingest.errors")
