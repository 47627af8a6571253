"""The module name under which older pickles of a Model refer to its state."""

from trilith.api.inline.saving import EngineCopy

__all__ = ["EngineCopy"]
