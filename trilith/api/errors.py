"""The errors and warnings that only the Python API raises."""

from __future__ import annotations

import inspect
import warnings

from trilith.base.errors import ArgumentError
from trilith.model.errors import ModelError


class NotFittedError(ModelError, ArgumentError):
    """A model was used before it was trained."""


class DataWarning(UserWarning):
    """The data has a problem that does not stop training or prediction, such as a few invalid records."""


def warn(message: str) -> None:
    """Issue a DataWarning that points at the caller's own code."""
    level, frame = 1, inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("trilith."):
        level, frame = level + 1, frame.f_back
    warnings.warn(message, DataWarning, stacklevel=level)
