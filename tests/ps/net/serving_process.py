"""A process that serves a shard until it is killed: prints its address first."""

from __future__ import annotations

import sys

from tests.ps.net.served import ConcurrentShard, serve
from tests.ps.shards import make_shard


def main() -> None:
    """Serve until standard input ends."""
    with serve(ConcurrentShard(make_shard())) as server:
        print(server.address, flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
