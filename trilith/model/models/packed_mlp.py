"""An inference-only MLP with packed weights, for scoring the candidates of a request."""

from __future__ import annotations

import operator
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.kernels.mlp import AT_ONCE, add_mlp
from trilith.model.kernels.tile import MAX_COLUMNS, MAX_ROWS, PANEL
from trilith.model.models.scratch import Scratch, aligned_empty

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64


def round_up(size: int, to: int) -> int:
    return -(-size // to) * to


class PackedMlp:
    """An inference-only MLP that repacks its weights for speed once per model version. Not thread-safe."""

    def __init__(self, layers: Sequence[tuple[str, str]], widths: Sequence[int], out: str) -> None:
        """Create the MLP from its variable names: (weight, bias) per layer, and `out` for the output weight.

        widths: The input width, followed by each layer's width.
        """
        self._names = [name for layer in layers for name in layer] + [out]
        hidden = [round_up(width, MAX_COLUMNS) for width in widths[1:]]
        self._widths = np.array([widths[0], *hidden], np.int64)
        self._widest = max(hidden)
        self._scratch = Scratch()
        self._variables: list[F32] = []
        self._packed: F32 = np.empty(0, np.float32)

    def input_buffer(self, size: int, width: int) -> F32:
        """Return an uninitialized float32[>= size, width] buffer for the per-candidate inputs."""
        return self._scratch.matrix("x", round_up(size, MAX_ROWS), width)

    def weight_rows(self, order: I64) -> I64:
        """Return the first layer's weight row for each input, given the order in which the inputs are passed."""
        # The appended 0, 1, 2, ... serves the later layers, whose inputs are in their natural order.
        return np.concatenate([order, np.arange(self._widest)])

    def add(self, shared: F32, x: F32, lines: I64, dense: Mapping[str, F32], logits: F32) -> None:
        """Run the MLP on the shared and per-candidate inputs, and add its output to `logits` (float32[n]).

        shared: The inputs that all candidates have in common.
        x: The other inputs, in a buffer from input_buffer().
        lines: The result of weight_rows(), for the shared inputs followed by the others.
        """
        variables = [dense[name] for name in self._names]
        # Dense variables are replaced, never modified in place.
        is_packed = len(self._variables) == len(variables) and all(
            map(operator.is_, variables, self._variables, strict=False)
        )
        if not is_packed:
            self._variables = []  # in case packing is interrupted
            self._pack_weights(variables)
            self._variables = variables

        add_mlp(
            shared,
            x.reshape(-1),
            lines,
            self._widths,
            self._packed,
            # The kernel's scratch: the first layer's sums of the shared inputs, and the outputs of two layers.
            self._scratch.matrix("base", 1, self._widest).reshape(-1),
            self._scratch.matrix("h", 2 * min(len(x), AT_ONCE), self._widest).reshape(-1),
            logits,
        )

    def _pack_weights(self, variables: Sequence[F32]) -> None:
        """Pack the weights for add_mlp(). This runs during a request, so it reuses the same buffer.

        Each layer has its weights as [panels, depth, PANEL], padded with zeros, and then its bias. The output
        weights come last.
        """
        widths: list[int] = self._widths.tolist()
        shapes = list(pairwise(widths))
        if not len(self._packed):
            self._packed = aligned_empty(
                sum((depth + 1) * width for depth, width in shapes) + widths[-1]
            )
            self._packed[:] = 0

        packed = self._packed
        offset = 0
        # The variables are [weight 0, bias 0, weight 1, bias 1, ..., out]. A panel has PANEL adjacent columns of a
        # weight matrix, so weight[i, j] goes to panels[j // PANEL, i, j % PANEL].
        weights = variables[:-1:2]
        biases = variables[1::2]
        for (depth, width), weight, bias in zip(shapes, weights, biases, strict=True):
            # `depth` and `width` include the padding, which stays zero.
            padded_panels = packed[offset : offset + depth * width].reshape(-1, depth, PANEL)
            panels = padded_panels[:, : len(weight)]
            full_panels, rest = divmod(weight.shape[1], PANEL)
            full = weight[:, : full_panels * PANEL].reshape(len(weight), full_panels, PANEL)
            panels[:full_panels] = full.swapaxes(0, 1)
            if rest:
                panels[full_panels, :, :rest] = weight[:, -rest:]

            offset += depth * width
            packed[offset : offset + len(bias)] = bias
            offset += width

        packed[offset : offset + len(variables[-1])] = variables[-1]
