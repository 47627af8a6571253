"""Collisionless embeddings for your own PyTorch training loop, and functions for a job's module. They need the `torch` extra.

Interface: `Embedding`, `EmbeddingBag`, `EmbeddingBagCollection` with its `Bags` and `PooledEmbeddings`,
`connect` and `connect_replicas` for embeddings in a job, and the masks and losses of `functional`.
"""

from importlib import import_module as _import_module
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
    from trilith.torch.bags import Bags
    from trilith.torch.collection import EmbeddingBagCollection
    from trilith.torch.modules import Embedding, EmbeddingBag
    from trilith.torch.pooling import PooledEmbeddings
    from trilith.torch.remote.replicas import connect_replicas
    from trilith.torch.remote.shards import connect

__all__ = [
    "Bags",
    "Embedding",
    "EmbeddingBag",
    "EmbeddingBagCollection",
    "PooledEmbeddings",
    "causal_mask",
    "connect",
    "connect_replicas",
    "oldest_first",
    "padding_mask",
    "pairwise_loss",
    "sampled_softmax",
]

# The module of each name that is imported on first use.
_LAZY_NAMES = {
    "Bags": "bags",
    "Embedding": "modules",
    "EmbeddingBag": "modules",
    "EmbeddingBagCollection": "collection",
    "PooledEmbeddings": "pooling",
    "connect": "remote.shards",
    "connect_replicas": "remote.replicas",
}


def __getattr__(name: str) -> object:
    """Import the embeddings on first use. They load PyTorch's compiler, which would cost each process of a job seconds."""
    if name not in _LAZY_NAMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import_module(f"{__name__}.{_LAZY_NAMES[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
