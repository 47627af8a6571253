"""Call actors with a deadline, and translate Ray's errors into Trilith's."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import GetTimeoutError, OutOfMemoryError, RayError, RayTaskError

from trilith.base.errors import ShardUnavailableError, TrilithError

if TYPE_CHECKING:
    from collections.abc import Callable

    from ray import ObjectRef
    from ray.actor import ActorHandle

# Ray reports the error of a constructor as a traceback, whose last line starts with the class.
_TRILITH_ERROR = re.compile(r"^trilith\.[\w.]+Error: ")


def call_actor(
    where: str, handle: ActorHandle | None, method: str, deadline_s: float, *args: Any, **named: Any
) -> Any:
    """Call an actor's method and return its result. `where` names the actor in error messages.

    Raises ShardUnavailableError on a timeout or a missing process, and reraises the method's own error.
    """
    return wait_for_result(
        where, method, submit_call(where, handle, method, *args, **named), deadline_s
    )


def submit_call(
    where: str, handle: ActorHandle | None, method: str, *args: Any, **named: Any
) -> Any:
    if handle is None:
        raise ShardUnavailableError(where, "its process has not been started yet")
    try:
        return getattr(handle, method).remote(*args, **named)
    except RayError as error:
        raise ShardUnavailableError(where, ray_error_reason(error)) from error


def wait_for_result(
    where: str,
    what: str,
    requested: ObjectRef,
    deadline_s: float,
    extend: Callable[[], float] = lambda: 0.0,
) -> Any:
    """Wait for the result of a Ray call. Raises ShardUnavailableError on a timeout, or the call's own error.

    extend: Called at the deadline. Returns how much longer to wait.
    """
    left_s = deadline_s
    while True:
        try:
            return ray.get(requested, timeout=left_s)
        except GetTimeoutError as error:
            if (left_s := extend()) <= 0:
                raise ShardUnavailableError(
                    where, f"no response to {what} in {deadline_s:g} s"
                ) from error
        except RayTaskError as error:
            raise unwrap_task_error(error) from error
        except RayError as error:
            raise ShardUnavailableError(where, ray_error_reason(error)) from error


def unwrap_task_error(error: RayTaskError) -> BaseException:
    cause: BaseException | None = error.cause
    if isinstance(cause, RayTaskError):
        return unwrap_task_error(cause)
    return error if cause is None else cause


def ray_error_reason(error: BaseException) -> str:
    """Return the one line of a Ray error that gives the reason."""
    if isinstance(error, RayTaskError):
        cause = unwrap_task_error(error)
        if isinstance(cause, TrilithError):
            return str(cause)
        return f"{type(cause).__name__}: {cause}".strip().splitlines()[-1]
    if isinstance(error, OutOfMemoryError):
        return "Ray killed it because its machine ran out of memory"
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    return _TRILITH_ERROR.sub("", lines[-1]) if lines else type(error).__name__
