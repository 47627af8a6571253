"""The program that Ray starts for each worker. It asks the fork server for the worker, and lives as long as the worker does.

It replaces Ray's setup_worker.py. Of a runtime environment, it supports only the environment variables.
"""

import json
import os
import socket
import sys
from pathlib import Path

SOCKET_VARIABLE = "TRILITH_RAY_FORK_SERVER"


def main() -> None:
    """Send the standard streams, arguments and environment of this process, and wait until the worker has exited."""
    arguments = []
    environment = dict(os.environ)
    for argument in sys.argv[1:]:
        option, _, value = argument.partition("=")
        if option == "--serialized-runtime-env-context":
            environment |= json.loads(value).get("env_vars", {})
        elif option != "--language":
            arguments.append(argument)
    request = {"arguments": arguments, "environment": environment, "folder": str(Path.cwd())}
    exited, held_by_worker = os.pipe()
    with socket.socket(socket.AF_UNIX) as server:
        server.connect(os.environ[SOCKET_VARIABLE])
        socket.send_fds(server, [b"\n"], [1, 2, held_by_worker])
        os.close(held_by_worker)
        server.sendall(json.dumps(request).encode() + b"\n")
        os.read(exited, 1)


if __name__ == "__main__":
    main()
