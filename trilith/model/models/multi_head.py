"""Multi-task DeepFM, which computes one logit per label from shared embeddings.

The heads share either one bottom MLP (Caruana 1997), or several expert MLPs that each head mixes with its own
gate (MMoE, Ma et al. 2018).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import Gradients
from trilith.model.graph import concat_tensors, pairwise_products
from trilith.model.model import DenseShape
from trilith.model.models.embedding import Embedding
from trilith.model.models.linear import LINEAR, linear_gradient, linear_logits, linear_shape
from trilith.model.models.mlp import Mlp
from trilith.model.models.scratch import SavedForward, Scratch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.graph import GraphInputs, Value


class _Activations(NamedTuple):
    """The results of a forward pass that the backward pass needs."""

    x: F32  # [n, fields * dim + dense inputs]
    sums: F32  # [n, dim]: the sum of the embeddings
    pairs: F32  # [n, dim]
    bottoms: list[F32]  # each expert's output
    gates: list[F32]  # for each head, [n, experts]


class MultiHeadDeepFm:
    """Multi-task DeepFM: logit_h = linear_h + (1 + a_h) . pairs + out_h . sum_e(g_he * MLP_e(x)).

    x = [embeddings | dense inputs] and g_h = softmax(x . gate_h). `pairs` (float32[dim]) sums the elementwise
    products of all embedding pairs (He and Chua 2017). A row is [a weight per head | v]. Head variables start
    at zero, so each head begins as an FM. A head with no errors gets no gradient.
    """

    takes_pooled_rows = True

    def __init__(
        self,
        layout: FeatureLayout,
        dim: int,
        hidden: Sequence[int],
        heads: Sequence[str],
        experts: int | None,
    ) -> None:
        """Create one head per label name. If `experts` is None, all heads share one bottom MLP."""
        self._layout = layout
        self._heads = tuple(heads)
        self._dim = dim
        self.row_width = len(heads) + dim
        self.leading_zeros = len(heads)
        # Embedding supports only one linear weight, so it treats a whole row as the embedding. forward() splits it.
        self._embedding = Embedding(layout, self.row_width, lead=False)
        self._scratch = Scratch()

        self._has_gates = experts is not None
        names = ["mlp"] if experts is None else [f"expert.{number}" for number in range(experts)]
        parts = layout.input_widths(dim)
        self._mlps = [Mlp(name, parts, hidden, self._scratch) for name in names]
        self._parts = parts
        self._pending: SavedForward[_Activations] = SavedForward()

    def dense_shapes(self) -> Mapping[str, DenseShape]:
        """Return the dense variable shapes of the shared MLPs and of each label's head."""
        shapes: dict[str, DenseShape] = {}
        for mlp in self._mlps:
            shapes |= mlp.dense_shapes()
        for head in self._heads:
            shapes[f"{head}.{LINEAR}"] = linear_shape(self._layout)
            shapes[f"{head}.pairs"] = DenseShape((self._dim,))
            shapes[f"{head}.out"] = DenseShape((self._mlps[0].out_width,))
            if self._has_gates:
                width = sum(extent for _, extent in self._parts)
                shapes[f"{head}.gate"] = DenseShape(
                    (width, len(self._mlps)), parts=(self._parts, None)
                )
        return shapes

    def forward(self, inputs: Inputs) -> F32:
        n = inputs.batch.size
        fields = len(self._layout.fields)
        heads = len(self._heads)

        rows = self._scratch.matrix("rows", n, self._embedding.width)
        self._embedding.forward(inputs, np.zeros(n, np.float32), rows)
        field_rows = rows.reshape(n, fields, self.row_width)
        vectors = field_rows[:, :, heads:]

        x = self._scratch.matrix("x", n, fields * self._dim + self._layout.dense_width)
        x[:, : fields * self._dim] = vectors.reshape(n, -1)
        x[:, fields * self._dim :] = inputs.batch.dense

        sums = vectors.sum(axis=1)
        pairs = np.float32(0.5) * (sums * sums - np.square(vectors).sum(axis=1))
        bottoms = [mlp.forward(x, inputs) for mlp in self._mlps]

        logits: F32 = field_rows[:, :, :heads].sum(axis=1)
        gates: list[F32] = []
        for number, head in enumerate(self._heads):
            head_logits = linear_logits(inputs.dense[f"{head}.{LINEAR}"], inputs.batch.dense)
            head_logits += pairs @ (np.float32(1) + inputs.dense[f"{head}.pairs"])
            scores = [bottom @ inputs.dense[f"{head}.out"] for bottom in bottoms]
            if self._has_gates:
                gates.append(_softmax(x @ inputs.dense[f"{head}.gate"]))
                head_logits += (gates[-1] * np.stack(scores, axis=1)).sum(axis=1)
            else:
                head_logits += scores[0]
            logits[:, number] += head_logits

        self._pending.put(inputs, _Activations(x, sums, pairs, bottoms, gates))
        return logits

    def to_onnx(self, given: GraphInputs) -> Value:
        rows = given.stack_fields(self._layout)
        dense = given.dense
        vectors = rows.columns(len(self._heads), self.row_width)
        x = given.concat_with_dense(vectors)
        pairs = pairwise_products(vectors)
        bottoms = [mlp.to_onnx(x, dense) for mlp in self._mlps]

        logits = []
        for head in self._heads:
            scores = concat_tensors([bottom @ dense[f"{head}.out"][:, None] for bottom in bottoms])
            if self._has_gates:
                gates = (x @ dense[f"{head}.gate"]).apply("Softmax")
                scores = (scores * gates).sum(1, keepdims=True)
            paired = pairs @ (1 + dense[f"{head}.pairs"][:, None])
            logits.append(given.linear_term(f"{head}.{LINEAR}") + paired + scores)
        return concat_tensors(logits) + rows.columns(0, len(self._heads)).sum(1)

    def backward(self, dlogits: F32) -> Gradients:
        """Return the gradients of the last forward pass, given dlogits (float32[size, heads])."""
        inputs, (x, sums, pairs, bottoms, gates) = self._pending.take()
        n = inputs.batch.size
        fields = len(self._layout.fields)
        heads = len(self._heads)
        means = dlogits / np.float32(max(n, 1))

        grads: dict[str, F32] = {}
        dx = np.zeros_like(x)
        dpairs = np.zeros_like(pairs)
        dbottoms = [np.zeros_like(bottom) for bottom in bottoms]
        # Backpropagate through each head, into its own variables and into the shared dpairs, dbottoms and dx.
        for number, head in enumerate(self._heads):
            errors = np.ascontiguousarray(means[:, number])
            if not errors.any():
                continue

            out = inputs.dense[f"{head}.out"]
            grads[f"{head}.{LINEAR}"] = linear_gradient(
                np.ascontiguousarray(dlogits[:, number]), inputs.batch.dense
            )
            grads[f"{head}.pairs"] = errors @ pairs
            dpairs += errors[:, None] * (np.float32(1) + inputs.dense[f"{head}.pairs"])

            # A share is an expert's weight in each example's mixture.
            shares = gates[number].T if self._has_gates else [np.ones(n, np.float32)]
            dout = np.zeros_like(out)
            for share, bottom, dbottom in zip(shares, bottoms, dbottoms, strict=True):
                dout += (errors * share) @ bottom
                dbottom += (errors * share)[:, None] * out
            grads[f"{head}.out"] = dout

            # Backpropagate through the gate's softmax.
            if self._has_gates:
                scores: F32 = np.stack([bottom @ out for bottom in bottoms], axis=1)
                gate = gates[number]
                mean: F32 = (gate * scores).sum(axis=1, keepdims=True)
                dscores: F32 = errors[:, None] * gate * (scores - mean)
                grads[f"{head}.gate"] = x.T @ dscores
                dx += dscores @ inputs.dense[f"{head}.gate"].T

        for mlp, dbottom in zip(self._mlps, dbottoms, strict=True):
            dx += mlp.backward(dbottom, inputs, grads)

        # Assemble the gradient of each field's row, which is [a weight per head | v].
        drows = self._scratch.matrix("drows", n, self._embedding.width)
        field_grads = drows.reshape(n, fields, self.row_width)
        field_grads[:, :, :heads] = means[:, None, :]
        vectors = x[:, : fields * self._dim].reshape(n, fields, self._dim)
        field_grads[:, :, heads:] = dx[:, : fields * self._dim].reshape(n, fields, self._dim)
        # The derivative of `pairs` by one embedding is the sum of the others.
        field_grads[:, :, heads:] += dpairs[:, None, :] * (sums[:, None, :] - vectors)

        no_dlinear = np.zeros(n, np.float32)
        # Dense gradients are means, but row gradients are sums.
        return Gradients(self._embedding.backward(inputs, no_dlinear, drows, scale=n), grads)


def _softmax(scores: F32) -> F32:
    shares: F32 = np.exp(scores - scores.max(axis=1, keepdims=True))
    shares /= shares.sum(axis=1, keepdims=True)
    return shares
