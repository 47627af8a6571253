"""The built-in models, which have hand-written derivatives, and the wrapper for PyTorch modules.

Interface: `build_model` builds a model from `options.ModelOptions`. `MODELS` lists the kinds of model.
"""

from trilith.model.models.registry import MODELS, build_model

__all__ = ["MODELS", "build_model"]
