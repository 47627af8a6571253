"""Let a process use a user's PyTorch module without importing PyTorch (docs/design/pytorch.md#processes-without-pytorch).

The functions that such a process needs, and that need PyTorch, have one of two decorators. They usually run as they
are. In a process that *delegates*, they run in a child process, unless their result is already known. A command
can record the results, and send them to the processes of its job.
"""

from __future__ import annotations

import pickle
import sys
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from functools import wraps
from typing import TYPE_CHECKING, NamedTuple, cast

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator
    from contextlib import AbstractContextManager

    from trilith.base.module_process import ModuleProcess


class _Call(NamedTuple):
    """The identity of a call whose result can be reused."""

    function: str
    args: tuple[Hashable, ...]
    kwargs: tuple[tuple[str, Hashable], ...]


class Recording:
    """The results of the calls in a block of recording_module_calls()."""

    def __init__(self) -> None:
        self.results: dict[_Call, object] = {}

    def to_bytes(self) -> bytes:
        """Return the argument of delegate_module_calls(). Only the same version of Trilith can read it."""
        return pickle.dumps(self.results) if self.results else b""


@dataclass(frozen=True, slots=True)
class _Delegate:
    """The known results of a process that delegates, and the child that computes all others."""

    results: dict[_Call, object]
    child: ModuleProcess


_recording: ContextVar[Recording | None] = ContextVar("recording", default=None)
# This applies to all threads. Only the last entry counts.
_delegates: list[_Delegate] = []


def delegate_module_calls(recorded: bytes = b"") -> None:
    """Keep PyTorch out of this process from now on. It can then describe and check a module, but not train it.

    recorded: The result of Recording.to_bytes() for the code that this process has pinned.
    """
    from trilith.base.module_process import ModuleProcess

    results = pickle.loads(recorded) if recorded else {}  # noqa: S301  # from the job's own command
    _delegates.append(_Delegate(results, ModuleProcess()))


@contextmanager
def delegating_module_calls(recorded: bytes = b"") -> Iterator[None]:
    """Delegate only during a block, as a task must whose process may later become a worker."""
    delegate_module_calls(recorded)
    try:
        yield
    finally:
        _delegates.pop().child.stop()


@contextmanager
def recording_module_calls() -> Iterator[Recording]:
    """Make the calls that a delegating process would make, but run them in this process, and record their results."""
    recording = Recording()
    token = _recording.set(recording)
    try:
        yield recording
    finally:
        _recording.reset(token)


def only_describes_modules() -> bool:
    """Return whether a model must reach its module only through the decorated functions."""
    return _recording.get() is not None or _current_delegate() is not None


def keeping_module_process() -> AbstractContextManager[None]:
    """Return a context in which the child process, once it has started, does not exit for being idle."""
    delegate = _current_delegate()
    return nullcontext() if delegate is None else delegate.child.kept()


def runs_module[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Mark a function that needs PyTorch. Its arguments, result and errors must be picklable.

    In a process that delegates, the function may also raise ModuleProcessError.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        delegate = _current_delegate()
        if delegate is None:
            return function(*args, **kwargs)
        # Pickle sends `call` by its name. The child does not delegate, so it takes the branch above.
        return delegate.child.call(call, *args, **kwargs)

    return call


def describes_module[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Mark a function as runs_module() does, if only its hashable arguments and the job's code decide its result."""
    name = f"{function.__module__}.{function.__qualname__}"

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        key = _Call(name, args, tuple(sorted(kwargs.items())))
        delegate = _current_delegate()
        if delegate is not None:
            if key not in delegate.results:
                delegate.results[key] = delegate.child.call(call, *args, **kwargs)
            return cast("R", delegate.results[key])

        result = function(*args, **kwargs)
        if (recording := _recording.get()) is not None:
            recording.results[key] = result
        return result

    return call


def _current_delegate() -> _Delegate | None:
    # The file of a computed column may have imported PyTorch. A child would then only add its own start.
    if not _delegates or "torch" in sys.modules:
        return None
    return _delegates[-1]
