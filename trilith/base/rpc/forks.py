"""Keep gRPC out of the forked children of a user's process, such as the workers of a DataLoader."""

from __future__ import annotations

import os


def disable_fork_handlers() -> None:
    """Stop gRPC from restarting its threads in every forked child, which aborts some children.

    gRPC reads this setting when the process opens its first channel or server.
    """
    os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
