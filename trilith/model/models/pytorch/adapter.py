"""Wrap a torch.nn.Module as a model, for jobs configured in Python. Job files use model.models.pytorch.options."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.batch import Gradients
from trilith.model.errors import ModelOptionsError
from trilith.model.extras import import_extra
from trilith.model.model import DenseShape
from trilith.model.models.embedding import Embedding
from trilith.model.models.scratch import SavedForward, Scratch

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout


class TorchModel:
    """A model that wraps a PyTorch module, which is called as module(embeddings, dense) -> logits.

    `embeddings` maps each feature to float32[n, dim], pooled if multi-valued. `dense` is float32[n,
    dense_width]. The logits must have shape [n] or [n, 1]. The module's parameters become dense variables.
    Modules with buffers, such as batch norm, are rejected because buffers would not be saved.
    """

    def __init__(self, layout: FeatureLayout, dim: int, module: Any, init_scale: float) -> None:
        """Wrap `module`. Weight matrices start with standard deviation `init_scale`, and biases at zero.

        Raises MissingExtraError if PyTorch is not installed, and ModelOptionsError if the module has buffers.
        """
        self._torch = import_extra("torch", "torch", "a torch.nn.Module as a model")
        if list(module.buffers()):
            raise ModelOptionsError(
                "torch",
                ["the module has buffers, which would not be saved; use layers without buffers"],
            )

        self._layout = layout
        self._dim = dim
        self._module = module.float().train()
        self._init_scale = init_scale
        self._parameters: dict[str, Any] = dict(module.named_parameters())
        self.row_width = dim
        self.leading_zeros = 0
        self._embedding = Embedding(layout, dim, lead=False)
        self._scratch = Scratch()
        self._pending: SavedForward[tuple[Any, Any]] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the shapes of the module's parameters by name. Scalars have the shape (1,)."""
        return {
            name: DenseShape(
                tuple(parameter.shape) or (1,), self._init_scale if parameter.dim() > 1 else None
            )
            for name, parameter in self._parameters.items()
        }

    def forward(self, inputs: Inputs) -> F32:
        """Return the logits (float32[size]). Raises ModelOptionsError if the module returns another shape."""
        torch = self._torch
        n = inputs.batch.size
        pooled = self._scratch.matrix("x", n, self._embedding.width)
        no_weights = self._scratch.matrix("linear", 1, n)[0]
        self._embedding.forward(inputs, no_weights, pooled)

        with torch.no_grad():
            for name, parameter in self._parameters.items():
                value = np.array(inputs.dense[name])
                parameter.copy_(torch.from_numpy(value).reshape(parameter.shape))

        x = torch.from_numpy(pooled.copy()).requires_grad_()
        vectors = x.view(n, len(self._layout.fields), self._dim)
        embeddings = {field.name: vectors[:, f] for f, field in enumerate(self._layout.fields)}
        logits = self._module(embeddings, torch.from_numpy(np.array(inputs.batch.dense)))
        if tuple(logits.shape) not in {(n,), (n, 1)}:
            shape = tuple(logits.shape)
            raise ModelOptionsError(
                "torch", [f"the module's logits have shape {shape}; expected ({n},)"]
            )

        logits = logits.reshape(n)
        self._pending.put(inputs, (x, logits))
        array: F32 = logits.detach().numpy().astype(np.float32)
        return array

    def backward(self, dlogits: F32) -> Gradients:
        """Return the embedding and dense gradients of the last forward pass, computed by autograd."""
        torch = self._torch
        inputs, (x, logits) = self._pending.take()
        parameters = list(self._parameters.values())
        by_x, *by_parameters = torch.autograd.grad(
            logits, [x, *parameters], torch.from_numpy(np.array(dlogits)), allow_unused=True
        )
        dx: F32 = np.zeros(tuple(x.shape), np.float32) if by_x is None else by_x.numpy()

        mean = np.float32(1.0 / max(len(dlogits), 1))
        dense: dict[str, F32] = {}
        for (name, shape), grad in zip(self.dense_shapes().items(), by_parameters, strict=True):
            if grad is None:
                dense[name] = np.zeros(shape.shape, np.float32)
            else:
                dense[name] = np.ascontiguousarray(grad.numpy().reshape(shape.shape) * mean)
        return Gradients(self._embedding.backward(inputs, dlogits, dx), dense)
