"""Train the retrieval examples on a log of users, items and times, beside the same modules in plain PyTorch.

    python -m benchmarks.retrieval_losses two-tower beauty-loo.parquet
    python -m benchmarks.retrieval_losses next-item ml1m-loo.parquet

Each user's last event is held out. Trilith reads the other events once, in time order. If the log has no times, each
user's events get random ones that keep their order. PyTorch makes shuffled passes over prepared tensors: over
all events for the two towers, and over each user's latest events for the Transformer.

    recall  the share of held-out items among the user's top 100 unseen items, as a mean over the seeds
    cpu_s   CPU seconds of training on one thread, without startup. Trilith's include parsing, metrics and saving
"""

from __future__ import annotations

import argparse
import json
import shutil
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
import yaml

import trilith
from benchmarks.harness import Options, finish, notify
from benchmarks.other_tree import ROOT, this_tree
from trilith.model.columns.computed import import_function

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from trilith.base.arrays import I64

_K = 100


class Setup(NamedTuple):
    """The length of the history, the stride in Trilith, and the passes and batch size in PyTorch."""

    last: int
    stride: int
    passes: tuple[int, ...]
    batch_size: int


SETUPS = {"two-tower": Setup(20, 1, (1, 3), 512), "next-item": Setup(50, 25, (8,), 128)}


def split_log(path: Path, rng: np.random.Generator) -> tuple[pa.Table, list[I64]]:
    """Return the events to train on, and all items of each user. Items are numbered from 1."""
    log = pq.read_table(path)
    order = np.argsort(log["user"].to_numpy(), kind="stable")
    users, items = (
        np.unique(log[name], return_inverse=True)[1][order] for name in ("user", "item")
    )
    times = (
        log["time"].to_numpy()[order]
        if "time" in log.schema.names
        else 1.7e9 + 3e7 * rng.random(len(log))
    )
    times = times[np.lexsort((times, users))]
    is_last = np.diff(users, append=-1) != 0
    events = pa.table({"customer": users, "product": items + 1, "time": times}).filter(
        pa.array(~is_last)
    )
    return events.sort_by("time"), np.split(items + 1, np.flatnonzero(is_last)[:-1] + 1)


def run_trilith(job: Path, users: list[I64], tested: I64) -> Figures:
    output = this_tree().run(["-m", "benchmarks.peers.ranker.with_trilith", str(job.parent)]).stdout
    model, hits = trilith.load(job), 0
    for user in tested.tolist():
        *seen, wanted = map(str, users[user])
        hits += wanted in model.recommend({"customer": user}, _K, exclude=seen).items
    return {
        "recall": hits / len(tested),
        "cpu_s": json.loads(output.splitlines()[-1])["training_s"],
    }


def run_pytorch(
    module: Any, dim: int, setup: Setup, passes: int, users: list[I64], tested: I64
) -> Figures:
    size = 1 + max(int(user.max()) for user in users)
    table = torch.nn.Embedding(size, dim, padding_idx=0)
    table.weight.data[1:].normal_(0, 0.01)

    def latest(items: I64) -> I64:
        return np.append(items[::-1], np.zeros(setup.last, np.int64))[: setup.last + 1]

    def inputs(item: Any, history: Any = None) -> Any:
        x = SimpleNamespace(embeddings={"item": table(item)})
        if history is not None:
            x.histories, x.lengths = {"history": table(history)}, {"history": (history > 0).sum(1)}
        return x

    is_in_batch = setup.stride == 1
    ends = slice(None) if is_in_batch else slice(-1, None)
    rows = torch.tensor(
        np.array([latest(user[:end]) for user in users for end in range(2, len(user))[ends]])
    )
    log_q = rows[:, 0].bincount(minlength=size).log() if is_in_batch else torch.zeros(size)
    optimizers = (
        torch.optim.Adam(module.parameters(), 1e-3, fused=True),
        torch.optim.Adagrad(table.parameters(), 0.05, initial_accumulator_value=0.1),
    )
    order = torch.cat([torch.randperm(len(rows)) for _ in range(passes)])
    began_s = time.process_time()
    for batch in rows[order].split(setup.batch_size):  # type: ignore[no-untyped-call]
        item, history = batch[:, 0], batch[:, 1:]
        items = SimpleNamespace(ids=item, histories={"history": history}, log_q=log_q)
        if not is_in_batch:
            items.sampled_ids = torch.randint(1, size, (2 * len(batch),))
            items.sampled = inputs(items.sampled_ids)
        x = inputs(item, history)
        logits, extras = module(x, module.encode_context(x))
        module.loss(logits, torch.ones(len(batch), 1), extras, items).sum().backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    cpu_s, hits = time.process_time() - began_s, 0
    with torch.no_grad():
        vectors = module.eval().item_vectors(inputs(torch.arange(size)))
        for user in tested.tolist():
            row = torch.from_numpy(latest(users[user]))[None]
            scores = vectors @ module.query_vectors(inputs(row[:, 0], row[:, 1:]))[0]
            scores[[0, *users[user][:-1]]] = -torch.inf
            hits += int(users[user][-1]) in scores.topk(min(_K, size)).indices
    return {"recall": hits / len(tested), "cpu_s": cpu_s}


def job_keys(example: str, seed: int) -> dict[str, Any]:
    """Return the example's job, adapted to the benchmark's log."""
    keys: dict[str, Any] = yaml.safe_load((ROOT / f"examples/{example}.yaml").read_text())
    keys["features"][-1]["last"] = SETUPS[example].last
    # Exporting the module to ONNX belongs to the start of a server.
    keys["model"] |= {"stride": SETUPS[example].stride, "threads": 1, "served_by": "torch"}
    keys |= {
        "source": {"format": "parquet", "path": "log.parquet"},
        "store": {"url": f"store-{seed}"},
    }
    keys.setdefault("train", {})["seed"] = seed
    return keys | {"admin": "off", "status_page": "off"}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("example", choices=SETUPS)
    add("log", type=Path, help="a Parquet file with the columns user, item and optionally time")
    add("--seeds", type=int, nargs="+", default=[1, 2, 3])
    add("--users", type=int, default=2_000, help="number of tested users (%(default)s)")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()
    setup, rounds = SETUPS[options.example], []
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="trilith-") as name:
        folder = Path(name)
        shutil.copy(ROOT / f"examples/{options.example.replace('-', '_')}.py", folder)
        for seed in options.seeds:
            keys, rng = job_keys(options.example, seed), np.random.default_rng(seed)
            events, users = split_log(options.log, rng)
            tested = rng.permutation(len(users))[: options.users]
            pq.write_table(events, folder / "log.parquet")
            (folder / "job.yaml").write_text(json.dumps(keys))
            figures = run_trilith(folder / "job.yaml", users, tested)
            shapes = SimpleNamespace(dim=keys["model"]["dim"], histories={"history": setup.last})
            for passes in setup.passes:
                torch.manual_seed(seed)
                module = import_function(keys["model"]["module"], folder)(shapes)
                peer = run_pytorch(module, shapes.dim, setup, passes, users, tested)
                figures |= {f"pytorch_{passes}_passes_{key}": value for key, value in peer.items()}
            notify(f"seed {seed}: {figures}")
            rounds.append(figures)
    means = {key: float(np.mean([figures[key] for figures in rounds])) for key in rounds[0]}
    finish(Options(quick=False, json=options.json), means)


if __name__ == "__main__":
    main()
