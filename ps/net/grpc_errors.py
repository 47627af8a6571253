"""Send parameter server exceptions over gRPC, and raise the same exceptions in the client.

The trailing metadata of an error response holds the exception's class (trilith-error), and its full message
and attributes as JSON (trilith-facts-bin). Only the classes in base.errors are reconstructed.
"""

from __future__ import annotations

import grpc

from trilith.base import errors
from trilith.base.errors import PsError
from trilith.ps.exchange.errors import serialize_error

KIND_KEY = "trilith-error"
FACTS_KEY = "trilith-facts-bin"

# The gRPC status code for each exception class. The first match applies.
_CODES = (
    ((errors.UnknownTableError, errors.NoCheckpointError), grpc.StatusCode.NOT_FOUND),
    ((errors.SpecError, errors.ShapeError), grpc.StatusCode.INVALID_ARGUMENT),
    ((errors.CorruptFileError, errors.CorruptBlockError), grpc.StatusCode.DATA_LOSS),
    (errors.JobBusyError, grpc.StatusCode.ABORTED),
    (errors.StoreUnavailableError, grpc.StatusCode.UNAVAILABLE),
    (PsError, grpc.StatusCode.FAILED_PRECONDITION),
)

# gRPC limits a response's metadata to 8 KiB by default.
_LONGEST_FACTS = 4_000


def grpc_status_code(error: PsError) -> grpc.StatusCode:
    return next(code for kind, code in _CODES if isinstance(error, kind))


def error_metadata(error: PsError) -> tuple[tuple[str, str | bytes], ...]:
    """Return the gRPC metadata from which a client rebuilds the error. Oversized details are omitted."""
    kind, facts = serialize_error(error)
    if len(facts) > _LONGEST_FACTS:
        return ((KIND_KEY, kind),)
    return ((KIND_KEY, kind), (FACTS_KEY, facts))
