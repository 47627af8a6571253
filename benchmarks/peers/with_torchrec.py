"""Train DeepFM with TorchRec on one thread: python -m benchmarks.peers.with_torchrec LOG.rows [rowwise]

The tables use FBGEMM's fused lookup and AdaGrad update. The rest of the model is compiled and uses fused Adam.
"""

from __future__ import annotations

import importlib
import sys
from itertools import pairwise
from typing import Any

from benchmarks import peers
from benchmarks.peers import BATCH, COUNTS, DIM, HIDDEN, IDS
from benchmarks.peers.loop import distinct_ids, train

torch: Any = importlib.import_module("torch")
torchrec: Any = importlib.import_module("torchrec")
# A row holds the embedding and the ID's linear weight. FBGEMM needs a multiple of four floats.
_WIDTH = DIM + 4


def fused_tables(
    sizes: list[int], *, rowwise: bool, rate: float = peers.EMBEDDING_RATE, width: int = _WIDTH
) -> Any:
    """Return the operator of a fused collection. Calling it directly avoids Python work for each feature."""
    tables = [
        torchrec.EmbeddingBagConfig(size, width, f"t{at}", feature_names=[f"f{at}"])
        for at, size in enumerate(sizes)
    ]
    modules: Any = importlib.import_module("torchrec.modules.fused_embedding_modules")
    optimizer = torchrec.optim.RowWiseAdagrad if rowwise else torch.optim.Adagrad
    collection = modules.FusedEmbeddingBagCollection(
        tables, optimizer, {"lr": rate}, device=torch.device("cpu")
    )
    operator = collection._emb_modules[0]._emb_module  # noqa: SLF001  # it has no public accessor
    for weights in operator.split_embedding_weights():
        weights.zero_()[:, :DIM].normal_(0, peers.INITIAL_SCALE)
    for (sums,) in operator.split_optimizer_states():
        # The row-wise mean of squared gradients includes the padding.
        sums.fill_(peers.ACCUMULATOR * ((DIM + 1) / width if rowwise else 1))
    return operator


def main() -> None:
    """Train, and print the result."""
    torch.set_num_threads(1)
    # Adam's moments for inactive units decay to subnormal numbers, which are slow.
    torch.set_flush_denormal(True)
    torch.manual_seed(0)
    file, uses_bf16, functional = sys.argv[1], peers.has_bf16(), torch.nn.functional
    tables = fused_tables(distinct_ids(file), rowwise="rowwise" in sys.argv[2:])
    offsets = torch.arange(len(IDS) * BATCH + 1, dtype=torch.int32)
    layers = [
        (torch.empty(outputs, inputs).uniform_(-1, 1) * (2 / inputs) ** 0.5, torch.zeros(outputs))
        for inputs, outputs in pairwise((len(IDS) * DIM + len(COUNTS), *HIDDEN))
    ]
    head, linear = torch.zeros(HIDDEN[-1]), torch.zeros(len(COUNTS))
    bias = torch.tensor(peers.INITIAL_BIAS)
    dense = [head, linear, bias, *(tensor for layer in layers for tensor in layer)]
    adam = torch.optim.Adam(
        [tensor.requires_grad_() for tensor in dense], peers.DENSE_RATE, fused=True
    )

    def loss_of(rows: Any, inputs: Any, labels: Any) -> Any:
        vectors, rest = rows.view(BATCH, len(IDS), _WIDTH).split(DIM, dim=2)
        flat = vectors.reshape(BATCH, -1)
        pairs = 0.5 * (vectors.sum(1).square().sum(1) - flat.square().sum(1))
        hidden = torch.cat([flat, inputs], dim=1)
        with torch.autocast("cpu", torch.bfloat16, enabled=uses_bf16):
            for layer in layers:
                hidden = functional.linear(hidden, *layer).relu()
        logits = bias + rest[:, :, 0].sum(1) + inputs @ linear + pairs + hidden.float() @ head
        return functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum")

    compiled = torch.compile(loss_of, fullgraph=True, dynamic=False)

    def step(*batch: Any) -> float:
        ids, inputs, labels = map(torch.from_numpy, batch)
        loss = compiled(tables(ids.view(-1), offsets), inputs, labels)
        loss.backward()
        adam.step()
        adam.zero_grad()
        return float(loss.detach())

    train(file, step)


if __name__ == "__main__":
    main()
