"""Collisionless embeddings for your own PyTorch training loop, and functions for a job's module. They need the `torch` extra.

Interface: `Embedding`, `EmbeddingBag`, and the masks and losses of `functional`.
"""

from typing import TYPE_CHECKING

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "trilith.torch needs PyTorch; install Trilith with the 'torch' extra", name=error.name
    ) from error

from trilith.torch import torch_private as _torch_private  # noqa: F401  # it checks PyTorch's version
from trilith.torch.functional import (
    causal_mask,
    oldest_first,
    padding_mask,
    pairwise_loss,
    sampled_softmax,
)

if TYPE_CHECKING:
    from trilith.torch.modules import Embedding, EmbeddingBag

__all__ = [
    "Embedding",
    "EmbeddingBag",
    "causal_mask",
    "oldest_first",
    "padding_mask",
    "pairwise_loss",
    "sampled_softmax",
]


def __getattr__(name: str) -> object:
    """Import the embeddings on first use. They load PyTorch's compiler, which would cost each process of a job seconds."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from trilith.torch import modules

    return getattr(modules, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
