"""Train wide and large rankers on one core, beside TorchRec.

    make peers
    python -m benchmarks.peers.ranker
    python -m benchmarks.peers.ranker --sizes wide --examples 245760 --rounds 1

The log has 300 ID features, of which a third are lists, 100 numbers and a history of 200 items. The size `wide` is a
DeepFM with small layers. `10M` and `30M` are a DCN-v2 module with that many dense weights, and need the torch extra.

    training_us  CPU microseconds per example to read the log, map its IDs, train on all of it and save the model
    whole_us     the same for the whole command, including its startup
    peak_mb      peak memory of that command
    store_mb     largest sampled size of the saved files
    log_loss     progressive log loss
    request_ms   CPU milliseconds to score 100 candidates with `wide`; Trilith's client adds client_ms

The results are medians over the rounds. The speeds and request_cost compare Trilith with the peer in the same round.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import math
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness import Options, finish, medians, notify
from benchmarks.other_tree import ROOT, Child, ChildError, Tree, this_tree
from benchmarks.peers import BATCH
from benchmarks.peers.ranker import CANDIDATES, DCN_LAYERS, job_of_size
from benchmarks.peers.rows import use_one_core

if TYPE_CHECKING:
    from benchmarks.harness import Figures

_PACKAGE = "benchmarks.peers.ranker"
_EXAMPLES = {"wide": 60 * BATCH, "10M": 16 * BATCH, "30M": 10 * BATCH}
_FEWEST_EXAMPLES, _REQUESTS = BATCH, 200
_POLL_S, _TIMEOUT_S = 0.25, 3_600.0


def _size_bytes(folder: Path) -> int:
    with suppress(FileNotFoundError):  # the job deletes files meanwhile
        return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
    return 0


def _measure(
    tree: Tree, folder: Path, size: str, examples: int, peer_python: str | None
) -> Figures:
    """Measure the peer, or else Trilith. Raises ChildError."""
    train = ["-m", f"{_PACKAGE}.with_trilith", str(folder)]
    predict = ["-m", f"{_PACKAGE}.with_client", str(folder)]
    if peer_python is not None:
        train = predict = ["-m", f"{_PACKAGE}.with_torchrec", str(folder), size]
    python = peer_python or sys.executable
    store, sizes = folder / "store", []
    deadline_s = time.monotonic() + _TIMEOUT_S
    with Child(tree, train, folder / "train", python) as child:
        while child.runs and time.monotonic() < deadline_s:
            sizes.append(_size_bytes(store))
            time.sleep(_POLL_S)
        finished = child.finish()
    sizes.append(_size_bytes(store))
    result = json.loads(finished.stdout.splitlines()[-1])
    if (trained := result["examples"]) != examples:
        raise ChildError(f"{train[1]} trained on {trained:,} of {examples:,} examples")
    costs = {}
    if size not in DCN_LAYERS:
        requests = min(_REQUESTS, examples // CANDIDATES - 1)
        with Child(tree, [*predict, str(requests)], folder / "predict", python) as child:
            costs = json.loads(child.finish().stdout.splitlines()[-1])
    shutil.rmtree(store)
    return {
        "whole_us": 1e6 * finished.cpu_s / examples,
        "training_us": 1e6 * result["training_s"] / examples,
        "peak_mb": finished.peak_bytes / 1e6,
        "store_mb": max(sizes) / 1e6,
        "log_loss": result["log_loss"],
        **costs,
    }


def compare(trilith: Figures, peer: Figures) -> Figures:
    """Return the metrics of one round, and Trilith's relative to the peer's."""
    metrics = {
        **{f"trilith_{name}": value for name, value in trilith.items()},
        **{f"peer_{name}": value for name, value in peer.items()},
        "whole_speed": peer["whole_us"] / trilith["whole_us"],
        "training_speed": peer["training_us"] / trilith["training_us"],
    }
    if "request_ms" in peer:
        metrics["request_cost"] = trilith["request_ms"] / peer["request_ms"]
    return metrics


def _run_rounds(peer_python: str, size: str, examples: int, rounds: int) -> Figures:
    tree, results = this_tree(), []
    systems = [("trilith", None), ("peer", peer_python)]
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        notify(f"writing {examples:,} examples")
        # A child's peak memory is at least that of this process, so a child writes the log.
        rate = float(tree.run(["-m", f"{_PACKAGE}.log", str(examples), folder]).stdout)
        Path(folder, "job.yaml").write_text(json.dumps(job_of_size(size)))
        for number in range(rounds):
            runs = {}
            for name, python in systems[:: -1 if number % 2 else 1]:
                runs[name] = _measure(tree, Path(folder), size, examples, python)
                values = ", ".join(f"{key} {value:.4g}" for key, value in runs[name].items())
                notify(f"{size}, round {number + 1}, {name}: {values}")
            results.append(compare(**runs))
    entropy = -rate * math.log(rate) - (1 - rate) * math.log(1 - rate)
    return medians(results) | {"base_rate_log_loss": entropy}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(
        f"python -m {_PACKAGE}",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--sizes", nargs="+", choices=_EXAMPLES, default=[*_EXAMPLES], help="the rankers (all)")
    add("--examples", type=int, help=f"rounded down to batches; by default {_EXAMPLES}")
    add("--rounds", type=int, default=3, help="number of rounds (%(default)s)")
    add("--folder", type=Path, default=ROOT / ".venv/peers", help="the peers (.venv/peers)")
    add("--no-warm-up", action="store_true", help="assume that all code is compiled")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()
    is_too_short = options.examples is not None and options.examples < _FEWEST_EXAMPLES
    if is_too_short or options.rounds < 1:
        parser.error(f"--examples must be at least {_FEWEST_EXAMPLES}, and --rounds at least 1")
    folder = options.folder.resolve()
    if not (python := folder / "torchrec/bin/python").exists():
        parser.error(f"TorchRec is not installed; run scripts/install_peers.sh {folder} torchrec")
    if DCN_LAYERS.keys() & options.sizes and importlib.util.find_spec("torch") is None:
        parser.error("the large rankers need PyTorch; install the torch extra, or use --sizes wide")
    use_one_core(folder)
    metrics: Figures = {}
    try:
        for size in options.sizes:
            if not options.no_warm_up:
                notify("compiling in a short round, which is not counted and can take minutes")
                _run_rounds(str(python), size, _FEWEST_EXAMPLES, 1)
            examples = (options.examples or _EXAMPLES[size]) // BATCH * BATCH
            results = _run_rounds(str(python), size, examples, options.rounds)
            metrics |= {f"{size}_{name}": value for name, value in results.items()}
    except ChildError as error:
        sys.exit(str(error))
    finish(Options(quick=False, json=options.json), metrics)


if __name__ == "__main__":
    main()
