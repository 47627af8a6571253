"""Fork Ray's workers from a process that has the imports and kernels, which saves about three CPU seconds for each actor.

Ray starts stand_in.py in place of each worker. The forked worker registers with Ray under its own process ID, and is killed
if its stand-in is killed. The tests of `--cluster local` and of `ray up`, and `make faults`, use workers that Ray starts itself.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

_PRELOADED = (
    "ray._private.workers.default_worker",
    "tests.faults.nursery",
    "trilith.cluster.fleet.ray.actor_factory",
    "trilith.cluster.fleet.ray.coordinator",
)


@contextmanager
def fork_server() -> Iterator[str]:
    """Run the server with the current environment, and yield the path of its socket. Its workers end with it."""
    with tempfile.TemporaryDirectory(prefix="trilith-forks-") as folder:
        path = f"{folder}/socket"
        with subprocess.Popen(
            [sys.executable, "-m", __name__, path],
            cwd=Path(__file__).parents[2],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as server:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n", "the fork server did not start"
            yield path


def _serve(path: str) -> None:
    """Fork a worker for each stand-in, and return only in a worker. The server exits when its standard input closes."""
    workers: dict[socket.socket, int] = {}
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        print("ready", flush=True)
        while True:
            readable, _, _ = select.select([sys.stdin, listener, *workers], [], [])
            is_closing = sys.stdin in readable
            # A stand-in sends nothing after its request, so its connection is readable only once it has exited.
            for stand_in in [each for each in workers if is_closing or each in readable]:
                pid = workers.pop(stand_in)
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
                stand_in.close()
            if is_closing:
                os._exit(0)
            if listener in readable and _fork_worker(listener.accept()[0], workers):
                return


def _fork_worker(stand_in: socket.socket, workers: dict[socket.socket, int]) -> bool:
    """Read a request, fork, and add the child to `workers`. Return True in the child, which replaces the stand-in."""
    _, descriptors, _, _ = socket.recv_fds(stand_in, 1, 3)
    with stand_in.makefile("rb") as lines:
        line = lines.readline()
    if not line.endswith(b"\n"):  # the stand-in was killed while it started
        stand_in.close()
    elif pid := os.fork():
        workers[stand_in] = pid
    else:
        for connection in (stand_in, *workers):
            connection.close()
        _adopt(json.loads(line), *descriptors)
        return True
    for descriptor in descriptors:
        os.close(descriptor)
    return False


def _adopt(request: dict[str, Any], output: int, errors: int, held_until_exit: int) -> None:
    """Give this process the standard streams, arguments, environment and working directory of its stand-in."""
    os.setpgid(0, 0)  # Ray may kill a worker's whole process group
    os.set_inheritable(held_until_exit, False)
    for number, descriptor in enumerate((os.open(os.devnull, os.O_RDONLY), output, errors)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.environ.update(request["environment"])
    os.chdir(request["folder"])
    sys.argv = request["arguments"]


def main() -> None:
    for name in _PRELOADED:
        import_module(name)
    gc.freeze()  # a collection in a worker would otherwise copy most of the shared memory
    _serve(sys.argv[1])
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
