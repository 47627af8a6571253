"""A replica whose rows change all the time, answered by several processes, for tests that kill them.

    python -m tests.faults.answering_life PORT PROCESSES ORPHANED_S

Every item's row is such that its logit is 0, whatever was written last. A row that is half old and half new, or missing, has another one.
Prints its port, and then, for each line that it reads, how many processes answer, their numbers, and that of the
fork server.
"""

from __future__ import annotations

import json
import sys
import threading
from functools import partial

import numpy as np

from trilith.base.clock import SystemClock
from trilith.model.features import Categorical, FeatureSpec
from trilith.model.models import build_model
from trilith.ps.block.block import Block, DenseDelta, TableDelta
from trilith.ps.optimizers import Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table.spec import TableSpec
from trilith.serving.config import ServingConfig
from trilith.serving.multiprocess.early_fork import try_early_fork_server
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.row_store import ServingTable, TableStores

ITEMS = 500
USER = 1
_DIM = 32
_TABLE = "embedding"
_FEATURES = FeatureSpec((Categorical("user", "user_id", 1), Categorical("item", "item_id", 2)))
# How many blocks come between two bases, each of which begins new memory.
_BASE_EVERY = 50
_PAUSE_S = 0.002

make_model = partial(build_model, "fm", _FEATURES.layout, {"dim": _DIM})


def block(epoch: int, rng: np.random.Generator) -> Block:
    """New rows for all items, and the user's, whose vector is all ones."""
    items = np.arange(ITEMS, dtype=np.uint64) | np.uint64(2 << 48)
    vectors = rng.normal(size=(ITEMS, _DIM)).astype(np.float32)
    weights = np.column_stack([-vectors.sum(axis=1, dtype=np.float64), vectors])
    user = np.ones((1, 1 + _DIM))
    user[0, 0] = 0
    fids = np.append(items, np.uint64(USER | 1 << 48))
    return Block(
        model="model",
        shard=0,
        generation=0,
        epoch=epoch,
        base=epoch % _BASE_EVERY == 1,
        event_ts_us=0,
        sealed_us=SystemClock().now_us(),
        has_new_examples=False,
        positions={},
        tables={
            _TABLE: TableDelta(
                fids,
                np.zeros(len(fids), dtype=np.uint32),
                np.concatenate([weights, user]).astype(np.float32),
                np.zeros((len(fids), 0), dtype=np.float32),
                np.zeros(0, dtype=np.uint64),
            )
        },
        dense={
            name: DenseDelta(np.zeros(spec.shape, np.float32), np.zeros(0, np.float32))
            for name, spec in make_model().dense_shapes().items()
        },
        filters={},
    )


def main() -> None:
    """Serve, and write all rows again and again, until standard input ends."""
    # As trilith serve does. Once the forked fork server is killed, another is started, as in Ray's actors.
    assert try_early_fork_server()
    port, processes, orphaned_s = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
    clock = SystemClock()
    stores = TableStores(
        ServingTable(TableSpec(_TABLE, 1 + _DIM, Sgd(), Initializer("normal", 1.0)), 0), shared=True
    )
    replica = Replica("model", {_TABLE: stores}, clock, dense=make_model().dense_shapes())
    rng = np.random.default_rng()
    replica.apply(block(1, rng))
    server = MultiprocessServer(
        Predictor(_FEATURES, make_model, replica, clock),
        clock,
        ServingConfig(port=port, processes=processes),
        orphaned_s=orphaned_s,
    )
    server.start()
    ended = threading.Event()

    def write() -> None:
        epoch = 1
        while not ended.wait(_PAUSE_S):
            epoch += 1
            replica.apply(block(epoch, rng))

    writing = threading.Thread(target=write)
    writing.start()
    print(server.port, flush=True)
    for _ in sys.stdin:
        print(json.dumps([server.serving_count, server.pids, server.fork_server_pid]), flush=True)
    ended.set()
    writing.join()
    server.stop()


if __name__ == "__main__":
    main()
