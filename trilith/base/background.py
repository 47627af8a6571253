"""Run a function in a daemon thread, so that a hung call does not keep the process alive."""

import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


def run_in_background[T](
    function: Callable[[], T], name: str, future: Future[T] | None = None
) -> Future[T]:
    """Start `function` in a new thread with the given name, and return its result in `future` or a new one."""
    outcome = future or Future[T]()

    def run() -> None:
        try:
            outcome.set_result(function())
        except BaseException as error:  # noqa: BLE001  # re-raised when the result is read
            outcome.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return outcome
