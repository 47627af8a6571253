"""Seals and saves a shard from one thread after the other, as Ray does, and prints what memory was freed and kept."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np

from tests.ps.mallinfo import freed_bytes
from trilith.base.errors import NotLeadingError
from trilith.ps.actor import ShardActor, ShardActorSpec
from trilith.ps.block.block import Cursor
from trilith.ps.messages import Push, RowGradients
from trilith.ps.net.access import DataAccess
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

ROWS, WIDTH, THREADS = 10_000, 16, 8


def main(store: str) -> None:
    spec = ShardSpec("m", (TableSpec("rows", WIDTH, Sgd(), capacity_rows=ROWS),), ())
    actor = ShardActor(ShardActorSpec("shard-0.0", store, DataAccess("token"), "127.0.0.1"))
    actor.restore(1, spec, 1, None)
    actor.lead(1, 1, epoch=0)
    fids = np.arange(ROWS, dtype=np.uint64)
    grads, counts = np.ones((ROWS, WIDTH), np.float32), np.ones(ROWS, np.uint32)
    # They stay, as Ray's do.
    threads = [ThreadPoolExecutor(1) for _ in range(THREADS)]
    saved, epoch = Cursor(0, 0), 0
    for thread in threads:
        for _ in range(3):
            push = Push(
                (Span("p", epoch, epoch + 1),), 0, rows={"rows": RowGradients(fids, grads, counts)}
            )
            actor.shard_server.push(push)  # as its data service does
            epoch += 1
            thread.submit(actor.cut, 1, epoch, 0).result()
            sealed = thread.submit(actor.seal, 1, epoch, 0).result()
        saved = thread.submit(actor.save, 1, saved).result().head.cursor
        assert saved == sealed
        print(freed_bytes(), flush=True)
    actor.stop()
    with suppress(NotLeadingError):
        actor.seal(1, epoch + 1, 0)
        raise AssertionError("a shard was sealed that had been stopped")


if __name__ == "__main__":
    main(sys.argv[1])
