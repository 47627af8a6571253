"""The place of the model in a job of tables alone, whose model is in the user's own training loop."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NoReturn

from trilith.base.errors import SpecError
from trilith.base.section import section
from trilith.model.models.options import ModelOptions, kind_option

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.model import DenseShape

NO_MODEL = "the job consists of tables alone, and its model is in your own training loop"


class External:
    """A model that Trilith cannot run. It has no dense variables or linear weights, and each table sets its own width."""

    row_width = leading_zeros = 0

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        return {}

    def forward(self, inputs: Inputs) -> NoReturn:
        del inputs
        raise SpecError(f"{NO_MODEL}, so Trilith cannot predict with it")

    def backward(self, dlogits: F32) -> NoReturn:
        del dlogits
        raise SpecError(f"{NO_MODEL}, so Trilith cannot compute its gradients")


@section
class ExternalModel(ModelOptions):
    """The `model` section that a job of tables alone implies. A job file cannot name this kind."""

    mixes_dims = True

    kind: Literal["external"] = kind_option()
