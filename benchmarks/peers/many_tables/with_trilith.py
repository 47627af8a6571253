"""One rank with Trilith's collection under DistributedDataParallel. With --store, its tables are on that job's shards."""

from __future__ import annotations

import psutil
import torch

import trilith.torch
from benchmarks.peers.many_tables import DIM, FEATURES, LEARNING_RATE
from benchmarks.peers.many_tables.ranks import Ranker, joined_rank, train
from benchmarks.peers.shard.measuring import process_cpu_s
from benchmarks.tables_job import SEED


def tree_cpu_s(pid: int | None) -> float:
    """Return the CPU seconds of a process and all its descendants, or 0 without a process."""
    if pid is None:
        return 0.0
    descendants = psutil.Process(pid).children(recursive=True)
    return process_cpu_s(pid) + sum(process_cpu_s(process.pid) for process in descendants)


def main() -> None:
    """Run the rank."""
    with joined_rank() as options:
        dims = dict.fromkeys(FEATURES, DIM)
        if options.store is None:
            collection = trilith.torch.EmbeddingBagCollection(dims, seed=SEED)
        else:
            tables = trilith.torch.connect(options.store)
            collection = trilith.torch.EmbeddingBagCollection(dims, tables=tables)
        model = torch.nn.parallel.DistributedDataParallel(Ranker(collection))
        optimizer = torch.optim.Adagrad(model.parameters(), LEARNING_RATE)

        def to_input(ids: torch.Tensor) -> dict[str, torch.Tensor]:
            return dict(zip(FEATURES, ids, strict=True))

        train(options, model, optimizer, to_input, lambda: tree_cpu_s(options.job_pid))


if __name__ == "__main__":
    main()
