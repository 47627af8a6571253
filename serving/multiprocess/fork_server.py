"""The process from which those that answer are forked: with everything imported and compiled, and nothing running.

So they begin within milliseconds and share the memory of code. It has no thread but its own, and no gRPC, which both do not
survive a fork. Started by serving.multiprocess.fork_client: python -m trilith.serving.multiprocess.fork_server FD.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import socket
import sys
from typing import TYPE_CHECKING

import pyarrow as pa

from trilith.base.log_format import configure_logging
from trilith.serving.multiprocess.answering import answer, rehearse
from trilith.serving.multiprocess.process_channel import ProcessChannel
from trilith.serving.multiprocess.process_messages import Failed

if TYPE_CHECKING:
    from trilith.serving.multiprocess.answering import AnsweringSpec

logger = logging.getLogger(__name__)


def serve(channel: ProcessChannel) -> None:
    """Fork a process for each end of a channel that comes, until the process at the other end is gone."""
    # A signal to all processes of a job is for the one that applies blocks: it tells the others.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    configure_logging()
    pa.set_memory_pool(pa.system_memory_pool())  # Arrow's own takes 4 MB for the first byte
    try:
        sys.path[:], _ = channel.receive()
        spec: AnsweringSpec = channel.receive()[0]
        rehearse(spec)
    except EOFError:
        return
    except Exception as error:
        logger.exception("answering processes cannot begin")
        channel.send(Failed(f"{type(error).__name__}: {error}"))
        return
    channel.send(None)
    gc.collect()
    gc.freeze()  # else the first collection of each process would copy all pages with objects
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how they ended
    while True:
        try:
            _, [end] = channel.receive()
        except EOFError:
            return
        pid = os.fork()
        if pid == 0:
            channel.leave()
            _run(ProcessChannel(socket.socket(fileno=end)), spec)
        os.close(end)
        channel.send(pid)


def _run(channel: ProcessChannel, spec: AnsweringSpec) -> None:
    """Answer, and end this process without what its parent would do at its end."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        answer(channel, spec)
    except BaseException:
        logger.exception("an answering process fails")
    finally:
        logging.shutdown()
        os._exit(0)


if __name__ == "__main__":
    serve(ProcessChannel(socket.socket(fileno=int(sys.argv[1]))))
