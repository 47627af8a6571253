"""The fork server of a replica's serving processes (see `base.forking`). `fork_client` starts it."""

from __future__ import annotations

import logging
import signal
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.base.forking import serve_forks
from trilith.serving.multiprocess.child import ServingChild, warm_up_model
from trilith.serving.multiprocess.process_messages import StartFailed

if TYPE_CHECKING:
    from trilith.base.process_channel import ProcessChannel
    from trilith.serving.multiprocess.child import ServingProcessSpec

logger = logging.getLogger(__name__)


def serve_fork_requests(channel: ProcessChannel | None = None) -> None:
    """Warm up the model that the parent process describes, then fork a serving process on each request."""
    pa.set_memory_pool(pa.system_memory_pool())  # Arrow's own pool takes 4 MB for the first byte
    # The specs that were prepared successfully. Children use the latest.
    specs: list[ServingProcessSpec] = []

    def prepare(spec: ServingProcessSpec | Exception) -> StartFailed | None:
        """Warm up for a spec, and return the reply. `spec` is an exception if it could not be received."""
        try:
            if isinstance(spec, Exception):
                raise spec  # noqa: TRY301
            if not specs:  # otherwise warm_up_fork_servers() has already caused the warm-up
                warm_up_model(spec)
        except Exception as error:
            logger.exception("serving processes cannot start")
            return StartFailed(f"{type(error).__name__}: {error}")
        specs.append(spec)
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # reap children as soon as they exit
        return None

    def run_child(child_channel: ProcessChannel) -> None:
        ServingChild(child_channel, specs[-1]).run()

    serve_forks(prepare, run_child, channel)


if __name__ == "__main__":
    serve_fork_requests()
