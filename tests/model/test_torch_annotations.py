"""A module's annotations may use names that only a type checker imports.

This file has no `from __future__ import annotations`, so reading such an annotation raises NameError.
"""

from typing import TYPE_CHECKING

from trilith.model.models.pytorch.loss import loss_arguments
from trilith.model.models.pytorch.module import encodes_context

if TYPE_CHECKING:
    from torch import Tensor


class Ranker:
    def __init__(self) -> None:
        self._modules = {}

    def encode_context(self, inputs: Tensor) -> Tensor:
        return inputs

    def forward(self, inputs: Tensor, context: Tensor) -> Tensor:
        return inputs + context

    def loss(self, logits: Tensor, labels: Tensor, extras: Tensor) -> Tensor:
        return logits - labels + extras


def test_the_arguments_of_a_loss_are_found() -> None:
    assert loss_arguments(Ranker) == {"extras"}


def test_the_context_argument_is_found() -> None:
    assert encodes_context(Ranker())
