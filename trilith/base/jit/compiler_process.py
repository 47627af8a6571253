"""The child process of `parallel.run_with_parallel_jit`, which compiles the requested kernels into the cache."""

from __future__ import annotations

import gc
import logging
import os
import select
import sys
import threading
from importlib import import_module
from typing import Any

from trilith.base.forking import serve_forks


def _compile(request: Any) -> bool:
    """Compile one signature of a kernel. After a failure, the parent compiles it and reports the error."""
    try:
        name, signature = request
        module, _, function = name.rpartition(".")
        getattr(import_module(f"trilith.{module}"), function).compile(signature)
    except Exception:  # noqa: BLE001
        return False
    return True


def _exit_with_parent(channel: int) -> None:
    """Exit as soon as the parent closes the channel, even in the middle of a kernel."""
    poll = select.poll()
    poll.register(channel, select.POLLRDHUP)
    poll.poll()
    os._exit(0)


if __name__ == "__main__":
    gc.disable()  # serve_forks collects after each kernel, which is a tenth faster
    logging.disable()  # the parent logs the same warnings about the cache
    threading.Thread(target=_exit_with_parent, args=[int(sys.argv[1])], daemon=True).start()
    serve_forks(_compile, lambda _: None)
