"""The errors and warnings that only the Python API raises."""

from __future__ import annotations

import inspect
import logging
import warnings

from trilith.base.errors import ArgumentError
from trilith.base.terminal_text import escape_controls
from trilith.base.units import (
    AddressMessage,
    RoutineMessage,
    WarningLevel,
    warning_level,
)
from trilith.model.errors import ModelError

logger = logging.getLogger("trilith.api")


class NotFittedError(ModelError, ArgumentError):
    """A model was used before it was trained."""


class DataWarning(UserWarning):
    """The data has a problem that does not stop training or prediction, such as a few invalid records."""


def warn(message: str) -> None:
    """Issue a DataWarning that points at the caller's own code."""
    # Skip all frames of Trilith's own modules.
    level = 1
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("trilith."):
        level = level + 1
        frame = frame.f_back
    warnings.warn(escape_controls(message), DataWarning, stacklevel=level)


def notify_reader(message: str) -> None:
    """Report a message from loading a model, as a warning unless it is routine."""
    if isinstance(message, RoutineMessage):
        logger.info("%s", escape_controls(message))
    else:
        warn(message)


def notify_trainer(message: str) -> None:
    """Report a job's message. Events, such as a failover, come from other threads and are logged."""
    if warning_level(message) is WarningLevel.MODEL:
        warn(message)
    elif isinstance(message, RoutineMessage | AddressMessage):
        logger.info("%s", escape_controls(message))
    else:
        logger.warning("%s", escape_controls(message))
