"""Compare the training speed of trilith.torch.Embedding with torch.nn.Embedding(sparse=True).

    python -m benchmarks.torch_embedding [--quick] [--json FILE]         (needs the torch extra)

Both tables hold 10 million embeddings of dimension 16. A step is zero_grad(), a lookup of 4,096 uniformly drawn IDs, a squared loss,
backward() and step() of the same PyTorch optimizer. Trilith gets random 64-bit IDs, and PyTorch gets their row numbers.
Rounds alternate between the two, on one thread and on all cores.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from benchmarks.harness import finish, median, notify, parse_options, seconds
from trilith.base.machine import available_cpus

if TYPE_CHECKING:
    import torch

    from benchmarks.harness import Figures

DIM, BATCH_SIZE, STEPS = 16, 4_096, 100
OPTIMIZERS = {"sgd": "SGD", "adagrad": "Adagrad", "sparse_adam": "SparseAdam"}
_ASSIGNED_AT_ONCE = 1 << 20


def train(module: torch.nn.Module, optimizer: torch.optim.Optimizer, batches: torch.Tensor) -> None:
    """Take one step for each batch of IDs."""
    for batch in batches:
        optimizer.zero_grad()
        module(batch).square().sum().backward()
        optimizer.step()


def compare(name: str, n_ids: int, rounds: int) -> Figures:
    """Return Trilith's speed relative to PyTorch's with one optimizer."""
    import torch

    from trilith.torch import Embedding

    rng = np.random.default_rng(0)
    ids = torch.from_numpy(rng.integers(-(2**63), 2**63, n_ids))
    plain, ours = torch.nn.Embedding(n_ids, DIM, sparse=True), Embedding(DIM)
    optimizer_class = getattr(torch.optim, OPTIMIZERS[name])
    plain_optimizer = optimizer_class(plain.parameters(), lr=0.01)
    our_optimizer = optimizer_class(ours.parameters(), lr=0.01)
    train(plain, plain_optimizer, torch.zeros((1, 1), dtype=torch.int64))
    train(ours, our_optimizer, ids[None, :1])
    for begin in range(0, n_ids, _ASSIGNED_AT_ONCE):
        part = slice(begin, begin + _ASSIGNED_AT_ONCE)
        ours.assign(ids[part], plain.weight[part])
    metrics = {}
    for label, threads in (("one_thread", 1), ("all_cores", available_cpus())):
        torch.set_num_threads(threads)
        plain_s, our_s = [], []
        for _ in range(rounds):
            rows = torch.from_numpy(rng.integers(0, n_ids, (STEPS, BATCH_SIZE)))
            plain_s.append(seconds(train, plain, plain_optimizer, rows))
            our_s.append(seconds(train, ours, our_optimizer, ids[rows]))
        notify(
            f"{name}, {label}: Trilith {median(our_s) / STEPS * 1e6:,.0f} µs per step, "
            f"PyTorch {median(plain_s) / STEPS * 1e6:,.0f} µs"
        )
        ratios = [theirs / own for theirs, own in zip(plain_s, our_s, strict=True)]
        metrics[f"embedding_vs_torch_{name}_{label}"] = median(ratios)
    return metrics


def main() -> None:
    """Run the benchmark."""
    options = parse_options(str(__doc__).splitlines()[0], ("torch",))
    import torch

    torch.sparse.check_sparse_tensor_invariants.disable()  # type: ignore[no-untyped-call]
    n_ids, rounds = (200_000, 3) if options.quick else (10_000_000, 7)
    metrics: Figures = {}
    for name in OPTIMIZERS:
        metrics |= compare(name, n_ids, rounds)
    finish(options, metrics)


if __name__ == "__main__":
    main()
