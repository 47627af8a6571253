"""Collisionless embeddings for your own PyTorch training loop, and functions for a job's module. They need the `torch` extra.

Interface: `Embedding`, `EmbeddingBag`, and the masks and losses of `functional`.
"""

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "trilith.torch needs PyTorch; install Trilith with the 'torch' extra", name=error.name
    ) from error

from trilith.torch.functional import (
    causal_mask,
    oldest_first,
    padding_mask,
    pairwise_loss,
    sampled_softmax,
)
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
