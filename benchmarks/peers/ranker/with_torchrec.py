"""The ranker's peer: python -m benchmarks.peers.ranker.with_torchrec FOLDER [REQUESTS]

It trains DeepFM with TorchRec's fused tables and a compiled model, and saves it once. With REQUESTS, it instead times
that model in plain PyTorch, on ready tensors and without RPC. Lists are averaged, and a context is processed once.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.parquet as pq

from benchmarks import peers
from benchmarks.peers import BATCH, DIM
from benchmarks.peers.loop import distinct_ids
from benchmarks.peers.ranker import (
    CANDIDATES,
    HIDDEN,
    LABEL,
    LISTS,
    NUMBERS,
    SPARSE,
    is_item_column,
)
from benchmarks.peers.with_torchrec import fused_tables, torch

functional = torch.nn.functional
# The rate of the narrow benchmark is too large for so many features.
_EMBEDDING_RATE = 0.002
_INITIAL_SCALE = 0.001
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


def train(log: Path, model: Path) -> dict[str, Any]:
    """Train, save the weights with the optimizers' state, and return the result."""
    tables = fused_tables(distinct_ids(str(log)), rowwise=False, rate=_EMBEDDING_RATE)
    for weights in tables.split_embedding_weights():
        weights *= _INITIAL_SCALE / peers.INITIAL_SCALE
    layers, uses_bf16 = _layers(), peers.has_bf16()
    adam = torch.optim.Adam(layers.parameters(), peers.DENSE_RATE, fused=True)

    def loss_of(sums: Any, shares: Any, inputs: Any, labels: Any) -> Any:
        vectors, rest = (sums.view(BATCH, len(SPARSE), -1) * shares[:, :, None]).split(DIM, dim=2)
        flat = vectors.reshape(BATCH, -1)
        pairs = 0.5 * (vectors.sum(1).square().sum(1) - flat.square().sum(1))
        with torch.autocast("cpu", torch.bfloat16, enabled=uses_bf16):
            deep = layers.top(layers.ids(flat) + layers.numbers(inputs))
        logits = rest[:, :, 0].sum(1) + pairs + (layers.linear(inputs) + deep)[:, 0]
        return functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum")

    compiled = torch.compile(loss_of, fullgraph=True, dynamic=False)
    marks, total = [(0, 0.0)], 0.0
    for batch in pq.ParquetFile(log).iter_batches(BATCH, use_threads=False):
        rows, offsets = _bags(batch, SPARSE)
        shares = 1 / offsets.diff().clamp(min=1).view(-1, BATCH).T.contiguous()
        labels = torch.from_numpy(batch[LABEL].to_numpy().astype(np.float32))
        loss = compiled(tables(rows, offsets), shares, _inputs(batch), labels)
        loss.backward()
        adam.step()
        adam.zero_grad()
        total += float(loss.detach())
        marks.append((marks[-1][0] + BATCH, time.process_time()))
    model.parent.mkdir()
    state = tables.split_optimizer_states(), adam.state_dict()
    torch.save((tables.split_embedding_weights(), layers.state_dict(), state), model)
    return {"log_loss": total / marks[-1][0], "marks": marks}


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

    records = next(pq.ParquetFile(log).iter_batches((count + 1) * CANDIDATES))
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
    files = Path(sys.argv[1], "log.rows"), Path(sys.argv[1], "store", "model.pt")
    if sys.argv[2:]:
        with torch.inference_mode():
            print(json.dumps(predict(*files, int(sys.argv[2]))))
    else:
        print(json.dumps(train(*files)))


if __name__ == "__main__":
    main()
