"""The module name under which older pickles of PyTorch embeddings refer to their initializer."""

from trilith.ps.optimizers.initializers import Initializer

__all__ = ["Initializer"]
