"""Compare the CPU time of a training loop with 26 tables on two ranks, for Trilith's collection and TorchRec's.

    make peers
    python -m benchmarks.peers.many_tables
    python -m benchmarks.peers.many_tables local shards --quick      a smoke test, which needs no peer

    torchrec  DistributedModelParallel, with fused tables of 200,000 rows that the ranks divide
    local     trilith.torch.EmbeddingBagCollection under DistributedDataParallel, with all rows on each rank
    shards    the same on the two shards of `trilith train`, which saves checkpoints at its default pace
    served    the same with `trilith serve`, which also keeps a replica fresh

TorchRec saves and serves nothing here, and allocates its tables before the timing. Trilith's tables start empty.
TorchRec runs in its own environment, whose versions of Python and PyTorch may differ, and is built mainly for GPUs.

Each example has one ID of each feature, from a Zipf distribution. The embeddings have 16 floats, and feed a layer of 64
units. AdaGrad trains everything. Each rank has batches of 128 or 2,048 examples, and the ranks use Gloo over loopback.
This input is Trilith's fastest, because small integers need no hash, and bags of one ID need no pooling.

    total_us     CPU microseconds per example of both ranks and the whole job, after a warm-up
    job_us       the job's part of that time
    log_loss     progressive log loss, which is 0.69 if the embeddings are not trained
    vs_torchrec  total_us divided by TorchRec's in the same round

The results are medians over the rounds. Every second round reverses the order of the systems.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness import Options, check_installed, finish, medians, notify
from benchmarks.other_tree import ROOT, Child, ChildError, this_tree
from benchmarks.peers.many_tables import DIM, FEATURES, RANKS
from benchmarks.tables_job import job_keys, running_job

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from benchmarks.harness import Figures
    from benchmarks.other_tree import Tree

_PACKAGE = "benchmarks.peers.many_tables"
_SYSTEMS = ("torchrec", "local", "shards", "served")
# The steps for each batch size. They take several seconds, so that they include several of the job's syncs.
_STEPS = {128: 2_000, 2_048: 400}
_QUICK_STEPS = {128: 60, 2_048: 10}


def measure(tree: Tree, system: str, peer_python: str, batch_size: int, steps: int) -> Figures:
    """Train one system from new tables. Raises ChildError."""
    is_peer = system == "torchrec"
    program = f"{_PACKAGE}.with_{'torchrec' if is_peer else 'trilith'}"
    python = peer_python if is_peer else sys.executable

    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trilith-")))
        job_options = []
        if system in ("shards", "served"):
            job = running_job(folder, job_keys(FEATURES, DIM, "adagrad"), serves=system == "served")
            pid, store = stack.enter_context(job)
            job_options = ["--store", str(store), "--job-pid", str(pid)]

        children = []
        for rank in range(RANKS):
            arguments = ["-m", program, *map(str, (folder, rank, batch_size, steps)), *job_options]
            child = Child(tree, arguments, folder / f"rank-{rank}", python)
            children.append(stack.enter_context(child))
        results = [json.loads(child.finish().stdout.splitlines()[-1]) for child in children]

    return run_metrics(results, examples=RANKS * batch_size * steps)


def run_metrics(results: Sequence[Figures], examples: int) -> Figures:
    """Return the metrics of one run from the results of its ranks, each of which has timed the same job."""
    job_s = max(result["job_s"] for result in results)
    ranks_s = sum(result["rank_s"] for result in results)
    return {
        "total_us": 1e6 * (ranks_s + job_s) / examples,
        "job_us": 1e6 * job_s / examples,
        "log_loss": sum(result["log_loss"] for result in results) / len(results),
    }


def round_metrics(runs: Mapping[str, Figures], batch_size: int) -> Figures:
    """Return each system's metrics in one round, and its time relative to TorchRec's."""
    metrics: Figures = {}
    for system, run in runs.items():
        prefix = f"{system}_{batch_size}"
        metrics |= {f"{prefix}_{name}": value for name, value in run.items() if value}
        if system != "torchrec" and "torchrec" in runs:
            metrics[f"{prefix}_vs_torchrec"] = run["total_us"] / runs["torchrec"]["total_us"]
    return metrics


def _run_rounds(systems: Sequence[str], peer_python: str, *, rounds: int, quick: bool) -> Figures:
    tree = this_tree()
    metrics: Figures = {}
    for batch_size, steps in (_QUICK_STEPS if quick else _STEPS).items():
        results = []
        for number in range(rounds):
            runs = {}
            for system in systems[:: -1 if number % 2 else 1]:
                runs[system] = measure(tree, system, peer_python, batch_size, steps)
                values = ", ".join(f"{name} {value:.3g}" for name, value in runs[system].items())
                notify(f"batches of {batch_size:,}, round {number + 1}, {system}: {values}")
            results.append(round_metrics(runs, batch_size))
        metrics |= medians(results)
    return metrics


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        f"python -m {_PACKAGE}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("systems", nargs="*", metavar="SYSTEM", help=f"default: {' '.join(_SYSTEMS)}")
    add("--quick", action="store_true", help="run a smoke test, whose results are unreliable")
    add("--rounds", type=int, help="number of rounds (3, or 1 with --quick)")
    add("--folder", type=Path, default=ROOT / ".venv/peers", help="the peers (.venv/peers)")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()

    systems = list(dict.fromkeys(options.systems or _SYSTEMS))
    if not set(systems) <= set(_SYSTEMS):
        parser.error(f"choose the systems from {', '.join(_SYSTEMS)}")
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    folder = options.folder.resolve()
    peer_python = folder / "torchrec/bin/python"
    if "torchrec" in systems and not peer_python.exists():
        parser.error(f"TorchRec is not installed; run scripts/install_peers.sh {folder} torchrec")
    check_installed(["torch"])

    # By default, this signal would skip the cleanup and leave the job running.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    # Idle threads of a pool would spin, and so add CPU time.
    os.environ |= dict.fromkeys(["OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"], "1")
    rounds = options.rounds or (1 if options.quick else 3)
    try:
        metrics = _run_rounds(systems, str(peer_python), rounds=rounds, quick=options.quick)
    except ChildError as error:
        sys.exit(str(error))
    finish(Options(options.quick, options.json), metrics)


if __name__ == "__main__":
    main()
