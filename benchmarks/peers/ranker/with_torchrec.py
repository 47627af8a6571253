"""The ranker's peer: python -m benchmarks.peers.ranker.with_torchrec FOLDER SIZE [REQUESTS]

It reads the log, maps its IDs to rows, trains with TorchRec's fused tables, and saves the model once. With REQUESTS, it instead
times the saved DeepFM in plain PyTorch, on ready tensors and without RPC. Lists are averaged, and a context is processed once.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from benchmarks import peers
from benchmarks.peers import BATCH, DIM
from benchmarks.peers.ranker import (
    CANDIDATES,
    DCN_LAYERS,
    EMBEDDING_RATE,
    HIDDEN,
    INITIAL_SCALE,
    LABEL,
    LISTS,
    NUMBERS,
    SPARSE,
    is_item_column,
)
from benchmarks.peers.ranker.dcn import Dcn
from benchmarks.peers.ranker.vocabulary import read_row_numbers
from benchmarks.peers.with_torchrec import fused_tables, torch

functional = torch.nn.functional
# DeepFM's rows also hold a linear weight, and FBGEMM needs a multiple of four floats.
_DEEPFM_WIDTH = DIM + 4
_LISTS = frozenset(LISTS)
_CONTEXT_FIELDS = sum(not is_item_column(name) for name in SPARSE)
_CONTEXT_NUMBERS = sum(not is_item_column(name) for name in NUMBERS)


def _bags(batch: Any, names: list[str]) -> tuple[Any, Any]:
    """Return the row numbers of some columns, one column after another, and the offsets of their bags."""
    rows, lengths = [], np.ones((len(names), len(batch)), np.int32)
    for at, name in enumerate(names):
        column = batch[name]
        if name in _LISTS:
            lengths[at] = np.diff(column.offsets.to_numpy())
            column = column.flatten()
        rows.append(column.to_numpy())
    offsets = np.append(np.int32(0), lengths.cumsum(dtype=np.int32))
    return torch.from_numpy(np.concatenate(rows)), torch.from_numpy(offsets)


def _inputs(batch: Any) -> Any:
    amounts = np.stack([batch[name].to_numpy() for name in NUMBERS], axis=1)
    return torch.from_numpy(np.log1p(amounts) - np.float32(peers.COUNT_MEAN))


def _layers() -> Any:
    """Return the first layer's two parts, the further layers, and the linear model of the numbers."""
    nn = torch.nn
    layers = nn.ModuleDict(
        {
            "ids": nn.Linear(len(SPARSE) * DIM, HIDDEN),
            "numbers": nn.Linear(len(NUMBERS), HIDDEN, bias=False),
            "top": nn.Sequential(
                nn.ReLU(), nn.Linear(HIDDEN, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 1)
            ),
            "linear": nn.Linear(len(NUMBERS), 1),
        }
    )
    nn.init.zeros_(layers.linear.weight)
    nn.init.constant_(layers.linear.bias, peers.INITIAL_BIAS)
    return layers


def _deepfm() -> tuple[Any, Any]:
    """Return DeepFM's layers, and its compiled loss function."""
    layers, uses_bf16 = _layers(), peers.has_bf16()

    def loss_of(sums: Any, shares: Any, inputs: Any, labels: Any) -> Any:
        vectors, rest = (sums.view(BATCH, len(SPARSE), -1) * shares[:, :, None]).split(DIM, dim=2)
        flat = vectors.reshape(BATCH, -1)
        pairs = 0.5 * (vectors.sum(1).square().sum(1) - flat.square().sum(1))
        with torch.autocast("cpu", torch.bfloat16, enabled=uses_bf16):
            deep = layers.top(layers.ids(flat) + layers.numbers(inputs))
        logits = rest[:, :, 0].sum(1) + pairs + (layers.linear(inputs) + deep)[:, 0]
        return functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum")

    compiled = torch.compile(loss_of, fullgraph=True, dynamic=False)
    # The first call compiles, which belongs to the startup.
    sums = torch.zeros(BATCH, len(SPARSE) * _DEEPFM_WIDTH, requires_grad=True)
    shares, inputs = (torch.ones(BATCH, len(names)) for names in (SPARSE, NUMBERS))
    compiled(sums, shares, inputs, torch.zeros(BATCH)).backward()
    layers.zero_grad()
    torch.compiler.set_stance("fail_on_recompile")
    return layers, compiled


def _dcn(size: str) -> tuple[Any, Any]:
    """Return a large ranker's module, and its loss function. As in Trilith, it runs uncompiled and in float32."""
    module = Dcn(None, size)

    def loss_of(sums: Any, shares: Any, inputs: Any, labels: Any) -> Any:
        means = sums.view(BATCH, len(SPARSE), DIM) * shares[:, :, None]
        logits = module(SimpleNamespace(flat=means.flatten(1), numbers=inputs))
        return functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum")

    return module, loss_of


def train(log: Path, model: Path, size: str) -> dict[str, Any]:
    """Train, save the weights with the optimizers' state, and return the result."""
    layers, loss_of = _dcn(size) if size in DCN_LAYERS else _deepfm()
    adam = torch.optim.Adam(layers.parameters(), peers.DENSE_RATE, fused=True)
    began_s = time.process_time()
    records, sizes = read_row_numbers(log)
    width = DIM if size in DCN_LAYERS else _DEEPFM_WIDTH
    tables = fused_tables(sizes, rowwise=False, rate=EMBEDDING_RATE, width=width)
    for weights in tables.split_embedding_weights():
        weights *= INITIAL_SCALE / peers.INITIAL_SCALE
    total = 0.0
    for first in range(0, len(records), BATCH):
        batch = records.slice(first, BATCH)
        rows, offsets = _bags(batch, SPARSE)
        shares = 1 / offsets.diff().clamp(min=1).view(-1, BATCH).T.contiguous()
        labels = torch.from_numpy(batch[LABEL].to_numpy().astype(np.float32))
        loss = loss_of(tables(rows, offsets), shares, _inputs(batch), labels)
        loss.backward()
        adam.step()
        adam.zero_grad()
        total += float(loss.detach())
    model.parent.mkdir()
    state = tables.split_optimizer_states(), adam.state_dict()
    torch.save((tables.split_embedding_weights(), layers.state_dict(), state), model)
    training_s = time.process_time() - began_s
    return {"examples": len(records), "log_loss": total / len(records), "training_s": training_s}


def predict(log: Path, model: Path, count: int) -> dict[str, Any]:
    """Score the requests of with_client.py, and return the CPU time of each."""
    weights, dense, _ = torch.load(model, mmap=True)
    table, layers = torch.cat(weights), _layers()
    layers.load_state_dict(dense)
    first_rows = torch.tensor(np.cumsum([0, *map(len, weights[:-1])]), dtype=torch.int32)
    context_weights = layers.ids.weight[:, : _CONTEXT_FIELDS * DIM].contiguous()
    item_weights = layers.ids.weight[:, _CONTEXT_FIELDS * DIM :].contiguous()

    def table_bags(batch: Any, fields: slice) -> tuple[Any, Any]:
        rows, offsets = _bags(batch, SPARSE[fields])
        sizes = offsets[:: len(batch)].diff()
        return rows + first_rows[fields].repeat_interleave(sizes), offsets

    def pool(rows: Any, offsets: Any) -> Any:
        sums = functional.embedding_bag(rows, table, offsets, mode="sum", include_last_offset=True)
        return sums.div_(offsets.diff().clamp(min=1)[:, None])

    def score(context_bags: Any, item_bags: Any, inputs: Any) -> Any:
        context = pool(*context_bags)
        items = pool(*item_bags).view(-1, CANDIDATES, table.shape[1])
        total = items.sum(0) + context.sum(0)
        once = context[:, :DIM].flatten()
        each = items[:, :, :DIM].permute(1, 0, 2).flatten(1)
        pairs = 0.5 * (total[:, :DIM].square().sum(1) - each.square().sum(1) - once @ once)
        hidden = functional.linear(each, item_weights, context_weights @ once + layers.ids.bias)
        deep = layers.top(hidden + layers.numbers(inputs))
        return (total[:, DIM] + pairs + (layers.linear(inputs) + deep)[:, 0]).sigmoid()

    records, _ = read_row_numbers(log)
    requests = []
    for at in range(count + 1):
        batch = records.slice(at * CANDIDATES, CANDIDATES)
        inputs = _inputs(batch)
        inputs[1:, :_CONTEXT_NUMBERS] = inputs[0, :_CONTEXT_NUMBERS]
        context = table_bags(batch[:1], slice(_CONTEXT_FIELDS))
        requests.append((context, table_bags(batch, slice(_CONTEXT_FIELDS, None)), inputs))
    score(*requests[0])
    began_s = time.process_time()
    for request in requests[1:]:
        score(*request)
    return {"request_ms": 1e3 * (time.process_time() - began_s) / count}


def main() -> None:
    """Train or predict, and print the result."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(0)
    files = Path(sys.argv[1], "log.parquet"), Path(sys.argv[1], "store", "model.pt")
    if sys.argv[3:]:
        with torch.inference_mode():
            print(json.dumps(predict(*files, int(sys.argv[3]))))
    else:
        print(json.dumps(train(*files, sys.argv[2])))


if __name__ == "__main__":
    main()
