"""The PyTorch embedding modules of the archives, and their training before and after the upgrade."""

from __future__ import annotations

from typing import Any

import torch

from trilith.torch import Embedding, EmbeddingBag

BEFORE, AFTER = range(8), range(8, 12)


def new_modules(seed: int) -> torch.nn.ModuleDict:
    """Return untrained modules with string and integer IDs, an admission filter, and both kinds of expiry."""
    return torch.nn.ModuleDict(
        {
            "users": Embedding(3, ttl_steps=6, seed=seed),
            "products": Embedding(3, min_count=2, filter_size=1024, seed=seed),
            "tags": EmbeddingBag(
                3, padding_idx="", optimizer="rowwise_adagrad", lr=0.2, ttl_s=300, seed=seed
            ),
        }
    )


def new_optimizer(modules: torch.nn.ModuleDict) -> torch.optim.Optimizer:
    return torch.optim.Adam(modules.parameters(), lr=0.05)


def train(modules: Any, optimizer: torch.optim.Optimizer, steps: range) -> None:
    """Take some steps. Product 8 occurs once before the upgrade and once after it, so it needs the saved filter."""
    for n in steps:
        modules["tags"].set_time(1_700_000_000 + 60 * n)
        total = (
            modules["users"](["zoë", "007", f"u{n}"])
            + modules["products"]([-(2**62), n, n + 1])
            + modules["tags"]([["new", ""], ["new", f"t{n}"], ["", ""]])
        )
        optimizer.zero_grad()
        (total - torch.tensor([1.0, -2.0, 0.5])).square().mean().backward()
        optimizer.step()


def exported(modules: Any) -> dict[str, Any]:
    """Return the IDs and embeddings of each module as JSON values."""
    return {name: [part.tolist() for part in module.export()] for name, module in modules.items()}
