"""Compare DeepFM as a PyTorch module in a job with the built-in DeepFM and with plain PyTorch.

    python -m benchmarks.pytorch [--quick] [--json FILE]         (needs the torch extra)

The model has 26 categorical features of dimension 16, 13 numbers and an MLP 256-128, with AdaGrad for embeddings and Adam for layers.
Trilith runs full jobs with ID expiry. Plain PyTorch uses a fixed-size sparse nn.EmbeddingBag or nn.Embedding, whichever is faster.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import importlib
import json
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from benchmarks.harness import finish, median, notify, parse_options, seconds
from benchmarks.train import CATEGORIES, DIM, HIDDEN, NUMBERS, write_log
from trilith.base.clock import SystemClock
from trilith.base.machine import available_cpus
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.job.warmup import warm_up
from trilith.model.batch import Inputs
from trilith.model.features.lookup import LookupBuilder
from trilith.model.model import prepare_for_inference
from trilith.model.models.pytorch.runtimes import load_runtimes
from trilith.model.pipeline import Pipeline
from trilith.ps.shard.shard import Shard

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.job.plan import Plan

EXAMPLES = Path(__file__).parents[1] / "examples"
BUILT_IN = {"kind": "deepfm", "dim": DIM, "hidden": HIDDEN}
MODULE = {"kind": "torch", "module": "rankers:DeepFm", "dim": DIM, "arguments": {"hidden": HIDDEN}}
POINTS, CANDIDATES = 4, 100
_PLAIN_ROWS = 1 << 20


def plan_of(arrow: Path, records: int, batch_size: int, model: dict[str, Any]) -> Plan:
    """The stream lasts 100 seconds, and an id stays for 25."""
    features: list[Any] = [
        {"name": name, "kind": "categorical", "ttl": "25s"} for name in CATEGORIES
    ]
    features += [
        {"name": name, "kind": "numeric", "transform": "log1p", "scale": 1} for name in NUMBERS
    ]
    job = {
        "job": "pytorch",
        "source": {"format": "arrow", "path": str(arrow)},
        "event_time": {"records_per_s": records / 100},
        "label": {"column": "click"},
        "features": features,
        "model": model,
        "tables": {"default": {"optimizer": {"kind": "adagrad", "learning_rate": 0.05}}},
        "dense": {"optimizer": {"kind": "adam", "learning_rate": 1e-3}},
        "train": {"batch_size": batch_size, "grain": "batch"},
        "admin": None,
    }
    return resolve_plan(parse_job(json.dumps(job), folder=EXAMPLES))


def train_and_measure(plan: Plan) -> tuple[float, Any, int]:
    """Seconds, the log loss of each quarter of the stream, and how many rows expired."""
    warm_up(plan, duty="training")
    seen: list[Any] = []
    with LocalRun(
        plan,
        clock=SystemClock(),
        serve=False,
        on_batch=lambda _, batch, found: seen.append((batch.labels, found)),
    ) as run:
        began_s = time.perf_counter()
        done = run.run()
        elapsed_s = time.perf_counter() - began_s
    labels, found = np.concatenate(seen, axis=1)
    losses = -np.log(np.where(labels > 0, found, 1 - found))
    return (
        elapsed_s,
        np.array([part.mean() for part in np.array_split(losses, POINTS)]),
        done.rows_expired,
    )


def plain_loop_s(arrow: Path, batch_size: int, threads: int, *, bags: bool) -> float:
    """Return the seconds of one pass of the same model in a plain PyTorch loop, with IDs hashed into one table."""
    torch: Any = importlib.import_module("torch")
    nn = torch.nn
    torch.set_num_threads(threads)
    torch.sparse.check_sparse_tensor_invariants.disable()
    kind = partial(nn.EmbeddingBag, mode="sum") if bags else nn.Embedding
    table, linear = kind(_PLAIN_ROWS, 1 + DIM, sparse=True), nn.Linear(len(NUMBERS), 1)
    nn.init.normal_(table.weight, 0.0, 0.01)
    mlp = nn.Sequential(
        *(nn.Linear(len(CATEGORIES) * DIM + len(NUMBERS), HIDDEN[0]), nn.ReLU()),
        *(nn.Linear(*HIDDEN), nn.ReLU(), nn.Linear(HIDDEN[1], 1, bias=False)),
    )
    optimizers = (
        torch.optim.Adagrad(table.parameters(), 0.05, initial_accumulator_value=0.1),
        torch.optim.Adam([*linear.parameters(), *mlp.parameters()], 1e-3, fused=True),
    )
    began_s = time.perf_counter()
    with pa.memory_map(str(arrow)) as file:
        log = pa.ipc.open_file(file).read_all()
        fids, counts, clicks = (
            np.stack([log[name].to_numpy() for name in names], axis=1)
            for names in (CATEGORIES, NUMBERS, ["click"])
        )
    hashed = fids.astype(np.int64) * 0x9E3779B1 + np.arange(len(CATEGORIES)) * 0x13C6EF37
    arrays = hashed % _PLAIN_ROWS, np.log1p(counts, dtype=np.float32), clicks.astype(np.float32)
    batches = (torch.from_numpy(array).split(batch_size) for array in arrays)
    for ids, numbers, labels in zip(*batches, strict=True):
        rows = table(ids.reshape(-1, 1)).view(*ids.shape, -1)
        weights, vectors = rows[:, :, :1], rows[:, :, 1:]
        pairs = 0.5 * (vectors.sum(1).square().sum(1) - vectors.square().sum((1, 2)))
        deep = mlp(torch.cat([vectors.flatten(1), numbers], 1))
        logits = linear(numbers) + weights.sum(1) + pairs[:, None] + deep
        nn.functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum").backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return time.perf_counter() - began_s


def compare_learning(arrow: Path, records: int, batch_size: int, rounds: int) -> Figures:
    """In turn, on one thread and on all."""
    job = partial(plan_of, arrow, records, batch_size)
    built_in_s, expected, _ = train_and_measure(job(BUILT_IN))
    metrics: Figures = {}
    for name, threads in (("one_thread", 1), ("all_cores", None)):
        ratios = []
        for _ in range(rounds):
            plain_s = min(
                plain_loop_s(arrow, batch_size, threads or available_cpus(), bags=bags)
                for bags in (True, False)
            )
            own_s, curve, expired = train_and_measure(job({**MODULE, "threads": threads}))
            ratios.append(plain_s / own_s)
            notify(
                f"batches of {batch_size:,}, {name}: module {records / own_s:,.0f}, plain {records / plain_s:,.0f}, built in "
                f"{records / built_in_s:,.0f} examples/s; {expired:,} rows expired"
            )
        metrics[f"module_vs_plain_{batch_size}_{name}"] = median(ratios)
    notify(f"log loss by quarter: module {curve.round(4)}, built in {expected.round(4)}")
    return metrics | {f"log_loss_apart_{batch_size}": float(np.abs(curve - expected).max())}


def compare_inference(arrow: Path) -> Figures:
    """The forward pass of 100 candidates, from their rows on."""
    with pa.memory_map(str(arrow)) as file:
        columns = pa.ipc.open_file(file).get_batch(0).slice(0, CANDIDATES)
    passes = {}
    for name, options in (
        ("onnx", MODULE),
        ("torch", {**MODULE, "served_by": "torch"}),
        ("built_in", BUILT_IN),
    ):
        plan = plan_of(arrow, CANDIDATES, CANDIDATES, options)
        model, shard = Pipeline.from_model(plan.make_model()), Shard(plan.shards[0])
        prepare_for_inference(model.core)
        notify(f"{name}: ready after {seconds(load_runtimes):.1f} s")
        batch = replace(
            plan.examples.assemble(columns, np.zeros(CANDIDATES, np.int64)).batch, labels=None
        )
        lookups = LookupBuilder(plan.examples.features.tables).build(batch)
        rows = shard.pull({table: lookup.fids for table, lookup in lookups.items()})
        # ONNX Runtime never serves a module's initial weights.
        dense = {
            variable: weights * np.float32(0.99) if variable.startswith("module.") else weights
            for variable, weights in shard.pull_dense().items()
        }
        passes[name] = partial(model.forward, Inputs(batch, lookups, rows, dense))
    rounds = [
        {name: median([seconds(forward) for _ in range(100)]) for name, forward in passes.items()}
        for _ in range(9)
    ]
    return {
        f"onnx_vs_{other}": median([timings[other] / timings["onnx"] for timings in rounds])
        for other in ("torch", "built_in")
    }


def main() -> None:
    """Run it."""
    options = parse_options(str(__doc__).splitlines()[0], ("torch", "onnxscript"))
    records, rounds = (60_000, 1) if options.quick else (200_000, 3)
    with tempfile.TemporaryDirectory(prefix="trilith-bench-") as folder:
        arrow = Path(folder) / "log.arrow"
        write_log(arrow, records)
        metrics = compare_inference(arrow)
        for batch_size in (256, 4_096):
            metrics |= compare_learning(arrow, records, batch_size, rounds)
    finish(options, metrics)


if __name__ == "__main__":
    main()
