"""Show that a rank's memory does not grow with a table on shards.

    python -m benchmarks.rank_memory            needs the torch extra, 12 GB of memory and 20 GB of disk
    python -m benchmarks.rank_memory --quick    a smoke test with 200,000 IDs

Two ranks train a collection with embeddings of 64 floats on two shards, with SGD. They take the same number of steps
twice: over 20,000 IDs, and over 20 million IDs that each occur once. `extra_mb` is the largest difference in a rank's
peak resident memory. The exit code is 1 if it exceeds 200 MB, or if the shards do not hold a row for each ID.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from benchmarks.harness import finish, notify, parse_options
from benchmarks.other_tree import this_tree
from benchmarks.tables_job import job_keys, running_job

_RANKS = 2
_DIM = 64
# A step of both ranks divides the numbers of IDs.
_BATCH = 5_000
_FEW_IDS = 20_000
_MANY_IDS = 20_000_000
_QUICK_MANY_IDS = 200_000
_MOST_EXTRA_MB = 200


def _train_rank(rank: int, store: Path, id_count: int, steps: int) -> float:
    """Train on consecutive IDs, which wrap around at `id_count`. Return this process's peak memory in MB."""
    import torch

    import trilith.torch

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    rendezvous = store.with_name("rendezvous").as_uri()
    torch.distributed.init_process_group("gloo", rendezvous, rank=rank, world_size=_RANKS)

    with trilith.torch.connect(store) as tables:
        collection = trilith.torch.EmbeddingBagCollection({"user": _DIM}, tables=tables)
        model = torch.nn.parallel.DistributedDataParallel(collection)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(steps):
            ids = (torch.arange(_BATCH) + (step * _RANKS + rank) * _BATCH) % id_count
            optimizer.zero_grad()
            (model({"user": ids}).values() - 1).square().mean().backward()
            optimizer.step()
    torch.distributed.destroy_process_group()

    [peak_kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    return int(peak_kib) * 1024 / 1e6


def _peaks_mb(id_count: int, steps: int) -> list[float]:
    """Train new tables, and return the peak memory of each rank."""
    notify(f"training {steps:,} steps on {id_count:,} IDs")
    with (
        tempfile.TemporaryDirectory(prefix="trilith-") as folder,
        running_job(Path(folder), job_keys(["user"], _DIM, "sgd"), serves=False) as (_, store),
        ProcessPoolExecutor(_RANKS, multiprocessing.get_context("spawn")) as pool,
    ):
        ranks = [pool.submit(_train_rank, rank, store, id_count, steps) for rank in range(_RANKS)]
        peaks = [rank.result() for rank in ranks]
        listing = this_tree().ps_admin(str(store), "tables")

    rows = sum(int(table["rows"]) for table in listing["tables"])
    if rows != id_count:
        sys.exit(f"the shards hold {rows:,} rows after training on {id_count:,} IDs")
    return peaks


def main() -> None:
    """Run the benchmark."""
    options = parse_options(__doc__, needs=["torch"])
    many_ids = _QUICK_MANY_IDS if options.quick else _MANY_IDS
    steps = many_ids // (_RANKS * _BATCH)

    # A rank that compiles kernels needs more memory, which would hide a growth.
    _peaks_mb(_FEW_IDS, steps=_FEW_IDS // (_RANKS * _BATCH))
    few = _peaks_mb(_FEW_IDS, steps)
    many = _peaks_mb(many_ids, steps)

    extra_mb = max(large - small for small, large in zip(few, many, strict=True))
    finish(options, {"few_ids_mb": max(few), "many_ids_mb": max(many), "extra_mb": extra_mb})
    if extra_mb > _MOST_EXTRA_MB:
        sys.exit(f"a rank needs over {_MOST_EXTRA_MB} MB more with {many_ids:,} IDs")


if __name__ == "__main__":
    main()
