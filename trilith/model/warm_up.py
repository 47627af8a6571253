"""Tell a model that its batches come from a warm-up, and not from real records."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

_is_warming_up = ContextVar("is_warming_up", default=False)


@contextmanager
def warming_up() -> Iterator[None]:
    """Mark the batches of this thread as synthetic within the context."""
    token = _is_warming_up.set(True)
    try:
        yield
    finally:
        _is_warming_up.reset(token)


def is_warming_up() -> bool:
    return _is_warming_up.get()
