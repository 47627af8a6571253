"""The interface of a model, for training and for serving."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Gradients, Inputs
    from trilith.ps.dense.layer_store import LayerStore
    from trilith.ps.dense.spec import DenseSpec, Parts
    from trilith.ps.optimizers import Optimizer

# Dense variables with this name prefix are pushed as values, not as gradients.
BUFFER = "buffer."


@dataclass(frozen=True, slots=True)
class DenseShape:
    """The shape and initial values of a model's dense variable.

    init_scale: The standard deviation of normal initial values, or None for zeros.
    initial: Explicit initial values, which override init_scale.
    optimizer: The optimizer that the variable requires, if any.
    parts: The features along each axis, used to keep their weights when the job's features change.
    """

    shape: tuple[int, ...]
    init_scale: float | None = None
    parts: tuple[Parts | None, ...] = ()
    optimizer: Optimizer | None = None
    initial: F32 | None = field(default=None, compare=False, repr=False)


class LayeredOutputs(NamedTuple):
    """The outputs of a model that has dense layers on top of a factorization machine.

    logits, layers: The full logits, and the dense layers' contribution to them. Both are float32[size].
    inputs: The numeric inputs of the linear term, float32[size, k].
    """

    logits: F32
    layers: F32
    inputs: F32


class Model(Protocol):
    """A model: a pure forward function and its gradient. The parameters are passed in, not stored.

    An instance may hold scratch memory, so it is not thread-safe. A model with a to_onnx() method can be
    exported to ONNX (model.graph).
    """

    @property
    def row_width(self) -> int:
        """The number of floats per table row, such as 1 + k for an FM of dimension k."""
        ...

    @property
    def leading_zeros(self) -> int:
        """The number of leading floats of a row that start at zero, such as 1 for an FM's linear weight."""
        ...

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the shapes of the model's dense variables, by name."""
        ...

    def forward(self, inputs: Inputs) -> F32:
        """Return the logits (float32[size]), and keep the activations that backward() needs."""
        ...

    def backward(self, dlogits: F32) -> Gradients:
        """Return the gradients for the last forward pass. Call this at most once per forward pass.

        dlogits: float32[size], the gradient of each example's loss with respect to its logit. Row gradients
            are summed over examples, and dense gradients are averaged.
        Raises model.errors.BackwardBeforeForwardError if there was no forward pass.
        """
        ...


@runtime_checkable
class FactorizedModel(Protocol):
    """A model that sums the linear weights and the pairwise products of its rows [w | v], as an FM does."""

    def absorb_rows(self, rows: Mapping[str, F32], dense: Mapping[str, F32]) -> dict[str, F32]:
        """Return what to add to dense variables, so that they include a constant row of each of these fields.

        The products of these rows with those of other fields are not included.
        """
        ...


@runtime_checkable
class LayeredModel(Model, Protocol):
    """A factorization machine with dense layers on top. The FM part can be trained per example on its own."""

    def forward_with_dense_part(self, inputs: Inputs) -> LayeredOutputs:
        """Run a forward pass, and return the logits and the dense layers' contribution to them."""
        ...

    def backward_layers(self, dlogits: F32) -> Gradients:
        """Return the gradients of the last forward_with_dense_part() through the dense layers only.

        The gradients of the linear part and of each row's first weight are omitted or zero.
        """
        ...


class OwnLossModel(Model, Protocol):
    """A model that replaces the label's loss in training if `has_own_loss` is set."""

    has_own_loss: bool
    loss_arguments: frozenset[str]

    def loss_gradients(self, logits: F32, labels: F32, weights: F32, slates: I64 | None) -> F32:
        """Return the `dlogits` for backward(), given the logits of the last forward pass."""
        ...


@runtime_checkable
class HasScorer(Protocol):
    """A model that retrieves its own candidates. It may hold another model, the scorer, which predicts their labels."""

    scorer: Model | None


def find_scorer(model: Model) -> Model | None:
    """Return the model that predicts a job's labels. That is the job's model itself, unless it holds a scorer."""
    return model.scorer if isinstance(model, HasScorer) else model


@runtime_checkable
class ModuleCore(Protocol):
    """A core model that runs a PyTorch module.

    Implementations inherit from it. A missing method is then a type error, and cannot make them count as built-in models.
    """

    loss_arguments: frozenset[str]

    def activation_bytes(self, examples: int) -> float:
        """Estimate the memory that a batch of this size keeps for its backward pass."""
        ...

    def training_warnings(self) -> tuple[str, ...]:
        """Return warnings about weights that can never train."""
        ...

    def device_store_factory(self, layers: Sequence[DenseSpec]) -> Callable[[], LayerStore] | None:
        """Return the function that creates a store of the layers on the training device, or None for the host."""
        ...

    def export_for_servers(self, store: str) -> None:
        """Write the module's ONNX graph to the store at this URL, unless it exists."""
        ...


def prepare_for_inference(core: Model) -> None:
    """Run the one-time setup that speeds up inference, if the core model has one."""
    prepare = getattr(core, "prepare_to_serve", None)  # an optional member of Model
    if prepare is not None:
        prepare()
