"""The training loop that every system runs on each rank. It writes its result as a line of JSON."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

from benchmarks.peers.many_tables import (
    DIM,
    FEATURES,
    HIDDEN,
    IDS_PER_FEATURE,
    RANKS,
    ZIPF_EXPONENT,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

# The first steps compile, allocate and let DistributedDataParallel rebuild its buckets.
_WARM_UP_STEPS = 10


class Ranker(nn.Module):
    """Two layers on the concatenated embeddings of a collection."""

    def __init__(self, collection: nn.Module) -> None:
        super().__init__()
        self.collection = collection
        self.layers = nn.Sequential(
            nn.Linear(len(FEATURES) * DIM, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 1)
        )

    def forward(self, features: Any) -> Any:
        """Return the logits, float32[examples]."""
        return self.layers(self.collection(features).values())[:, 0]


@contextmanager
def joined_rank() -> Iterator[argparse.Namespace]:
    """Parse the command line, and join the other ranks over loopback."""
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path, help="an empty folder that all ranks share")
    for name in ("rank", "batch_size", "steps"):
        parser.add_argument(name, type=int)
    parser.add_argument("--store", help="the store of a running job of tables")
    parser.add_argument("--job-pid", type=int, help="the process of that job")
    options = parser.parse_args()

    # TorchRec's planner reads the layout of the ranks from the environment.
    os.environ |= dict.fromkeys(["RANK", "LOCAL_RANK"], str(options.rank))
    os.environ |= dict.fromkeys(["WORLD_SIZE", "LOCAL_WORLD_SIZE"], str(RANKS))
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    torch.manual_seed(0)

    rendezvous = (options.folder / "rendezvous").as_uri()
    dist.init_process_group("gloo", rendezvous, rank=options.rank, world_size=RANKS)
    yield options
    dist.destroy_process_group()


def draw_batch(random: np.random.Generator, size: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return IDs, int64[features, size], and labels that a model can predict only from its embeddings."""
    ids = random.zipf(ZIPF_EXPONENT, (len(FEATURES), size)) % IDS_PER_FEATURE
    labels = (ids[:3] % 2).sum(axis=0) >= 2
    return torch.from_numpy(ids), torch.from_numpy(labels).float()


def train(
    options: argparse.Namespace,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    to_input: Callable[[torch.Tensor], Any],
    job_cpu_s: Callable[[], float] = float,
) -> None:
    """Train, and write the CPU seconds and the progressive log loss of the steps after the warm-up.

    to_input: Converts the IDs of draw_batch() to the collection's input. Its time counts.
    job_cpu_s: Returns the CPU seconds of the job that holds the tables, if there is one.
    """
    random = np.random.default_rng(options.rank)
    batches = [
        draw_batch(random, options.batch_size) for _ in range(_WARM_UP_STEPS + options.steps)
    ]

    def step(ids: torch.Tensor, labels: torch.Tensor) -> float:
        optimizer.zero_grad()
        loss = nn.functional.binary_cross_entropy_with_logits(model(to_input(ids)), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        return float(loss.item())

    for batch in batches[:_WARM_UP_STEPS]:
        step(*batch)
    dist.barrier()

    job_began_s = job_cpu_s()
    began_s = time.process_time()
    losses = [step(*batch) for batch in batches[_WARM_UP_STEPS:]]
    dist.barrier()
    result = {
        "rank_s": time.process_time() - began_s,
        "job_s": job_cpu_s() - job_began_s,
        "log_loss": sum(losses) / len(losses),
    }
    sys.stdout.write(json.dumps(result) + "\n")
