"""Errors in drafting a job from its data."""

from __future__ import annotations

from trilith.base.errors import SpecError


class InitError(SpecError):
    """A setting cannot be inferred from the data. The message names the option that sets it."""


class NoLabelError(InitError):
    """No column looks like a label, as in a log that has only positive events."""


class NoIdsError(InitError):
    """No column looks like the user or the item of a recommender."""
