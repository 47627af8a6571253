"""Collisionless embeddings for your own PyTorch training loop. They need the `torch` extra.

Interface: `Embedding` and `EmbeddingBag`.
"""

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "trilith.torch needs PyTorch; install Trilith with the 'torch' extra", name=error.name
    ) from error

from trilith.torch.modules import Embedding, EmbeddingBag

__all__ = ["Embedding", "EmbeddingBag"]
