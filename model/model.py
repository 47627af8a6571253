"""The interface of a model, for training and for serving."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Gradients, Inputs
    from trilith.ps.dense import Parts
    from trilith.ps.optimizers import Optimizer

# Dense variables whose names begin so are pushed as their values, not as gradients.
BUFFER = "buffer."


@dataclass(frozen=True, slots=True)
class DenseShape:
    """The shape and the initial values of a dense variable of a model.

    init_scale: the standard deviation of normal initial values; None: they are zero. parts: the features
    that each axis belongs to, so that what was learned follows them when a job changes (ps.dense.DenseSpec).
    optimizer: the only one that makes sense of its gradients; None: any. initial: float32[shape], the initial values
    themselves; None: by init_scale.
    """

    shape: tuple[int, ...]
    init_scale: float | None = None
    parts: tuple[Parts | None, ...] = ()
    optimizer: Optimizer | None = None
    initial: F32 | None = field(default=None, compare=False, repr=False)


class Layered(NamedTuple):
    """What a model with layers over a factorisation machine says of a batch.

    logits: float32[size], of the whole model. layers: float32[size], what the layers add to them. inputs:
    float32[size, k], the dense inputs of the linear part.
    """

    logits: F32
    layers: F32
    inputs: F32


class Model(Protocol):
    """A pure function of its inputs, with its derivative. It holds no parameters.

    It may hold scratch memory, so an object is for one thread. One that wraps another has it as `inner`. One with graph() can be
    exported (model.graph).
    """

    @property
    def row_width(self) -> int:
        """Floats per row of its tables (FM of dim k: 1 + k)."""
        ...

    @property
    def leading_zeros(self) -> int:
        """How many leading floats of a row start at zero (FM: 1, the linear weight)."""
        ...

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """The dense variables, by name."""
        ...

    def forward(self, inputs: Inputs) -> F32:
        """Logits, float32[size]. Keeps what backward needs."""
        ...

    def backward(self, dlogits: F32) -> Gradients:
        """The gradients of the last forward pass; each forward pass allows one backward pass.

        Row gradients are those of sum(dlogits * logits), dense gradients those of its mean over
        examples. dlogits: float32[size], the derivative of each example's loss by its logit. Raises
        model.errors.BackwardBeforeForwardError without a forward pass.
        """
        ...


@runtime_checkable
class LayeredModel(Model, Protocol):
    """A factorisation machine with layers over its vectors: the machine can learn by example on its own."""

    def forward_layered(self, inputs: Inputs) -> Layered:
        """As forward(). Keeps what backward_layers needs."""
        ...

    def backward_layers(self, dlogits: F32) -> Gradients:
        """The gradients of the last forward_layered() through the layers alone, in the form of backward().

        Those of the linear part, and of the first weight of each row, are not in it, or zero.
        """
        ...


def prepare_to_serve(model: object) -> None:
    """Have a model do now what takes seconds and makes predictions faster, if it has a method of this name, or one within has."""
    while model is not None:
        getattr(model, "prepare_to_serve", lambda: None)()
        model = getattr(model, "inner", None)
