"""The model of a PyTorch module in a process that does not import PyTorch (base.module_calls)."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.module_calls import describes_module, runs_module
from trilith.model.errors import ModelError
from trilith.model.model import ModuleCore
from trilith.model.models.pytorch.memory import estimate_activation_bytes
from trilith.model.models.pytorch.untrainable import describe_untrainable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Gradients, Inputs
    from trilith.model.model import DenseShape
    from trilith.model.models.pytorch.model import ModuleModel
    from trilith.model.models.pytorch.module import ModuleSpec, RunOptions
    from trilith.model.models.pytorch.variables import ModuleVariables
    from trilith.ps.dense.layer_store import LayerStore
    from trilith.ps.dense.spec import DenseSpec


class _Description(NamedTuple):
    variables: ModuleVariables
    loss_arguments: frozenset[str]


class DescribedModule(ModuleCore):
    """Stands in for ModuleModel. It has the same variables and predictions, but it cannot train or serve."""

    def __init__(self, spec: ModuleSpec, options: RunOptions, *, has_heads: bool) -> None:
        """Raises the errors of ModuleModel, or ModuleProcessError."""
        self._spec = spec
        self._options = options
        self._has_heads = has_heads

        self.variables, self.loss_arguments = _describe(spec, options, has_heads=has_heads)
        self.has_own_loss = self.variables.spec.has_loss
        self.row_width = 1 + spec.dim
        self.leading_zeros = 1

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return self.variables.shapes()

    def activation_bytes(self, examples: int) -> float:
        return estimate_activation_bytes(self.variables.spec, examples)

    def training_warnings(self) -> tuple[str, ...]:
        return describe_untrainable(self.variables.spec)

    def device_store_factory(self, layers: Sequence[DenseSpec]) -> Callable[[], LayerStore] | None:
        del layers
        raise ModelError(f"{self._spec.path} can only be trained by a process that runs it")

    def export_for_servers(self, store: str) -> None:
        del store
        raise ModelError(f"{self._spec.path} can only be exported by a process that runs it")

    def forward(self, inputs: Inputs) -> F32:
        """Return the logits, as the check of a change needs them. This is too slow for requests."""
        return _forward(self._spec, self._options, inputs, has_heads=self._has_heads)

    def backward(self, dlogits: F32) -> Gradients:
        del dlogits
        raise ModelError(f"{self._spec.path} can only be trained by a process that runs it")


@describes_module
def _describe(spec: ModuleSpec, options: RunOptions, *, has_heads: bool) -> _Description:
    model = _create_model(spec, options, has_heads=has_heads)
    return _Description(model.variables, model.loss_arguments)


@runs_module
def _forward(spec: ModuleSpec, options: RunOptions, inputs: Inputs, *, has_heads: bool) -> F32:
    return _reused_model(spec, options, has_heads=has_heads).forward(inputs)


def _create_model(spec: ModuleSpec, options: RunOptions, *, has_heads: bool) -> ModuleModel:
    from trilith.model.models.pytorch.model import ModuleModel

    return ModuleModel(spec, options, has_heads=has_heads)


# A check runs two models, the stored one and the changed one, on several chunks of examples.
_reused_model = lru_cache(maxsize=2)(_create_model)
