"""Replace functions and constants of the product for the rest of the process. Do this only in a fork."""

from __future__ import annotations

import threading
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest import mock

from benchmarks.scaling.replay import COLLECTOR, READER, TRAINER

if TYPE_CHECKING:
    from collections.abc import Callable

type Call = Callable[..., Any]

# The limit on a run, and on any wait in it.
TIMEOUT_S = 1_800


def wraps(owner: object, name: str | None = None) -> Callable[[Call], None]:
    """Replace the owner's function that has the hook's name. The hook gets the original as its first argument."""

    def install(hook: Call) -> None:
        bound = partial(hook, getattr(owner, name or hook.__name__))
        setattr(owner, name or hook.__name__, lambda *args, **named: bound(*args, **named))  # noqa: PLW0108  # a partial is no method

    return install


def set_constant(module: object, name: str, value: float) -> None:
    """Change a module's constant. Raises AttributeError if it is gone."""
    mock.patch.object(module, name, value).start()


def worker_thread() -> str:
    """Return the name that the calling thread of a worker has in the trace."""
    return {"prefetch": READER, "pushes": COLLECTOR}.get(threading.current_thread().name, TRAINER)
