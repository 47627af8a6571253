"""Train and serve a DeepFM with 400 features on one core, beside TorchRec and plain PyTorch.

    make peers
    python -m benchmarks.peers.ranker
    python -m benchmarks.peers.ranker --examples 245760 --rounds 1

The log has 300 ID features, of which a third are lists, 100 numbers and a history of 200 items.

    whole_us     CPU microseconds per example of the whole training command, including its checkpoints
    steady_us    the same without startup, the first quarter of the log (at most 65,536 examples) and the last checkpoint
    peak_mb      peak memory of that command
    store_mb     largest sampled size of the saved files
    log_loss     progressive log loss
    request_ms   CPU milliseconds to score 100 candidates; Trilith's client adds client_ms

The results are medians over the rounds. Those without a prefix compare Trilith with the peer in the same round.
"""

from __future__ import annotations

import argparse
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
from benchmarks.peers.ranker import CANDIDATES, ranker_job
from benchmarks.peers.rows import steady_us, use_one_core

if TYPE_CHECKING:
    from benchmarks.harness import Figures

_PACKAGE = "benchmarks.peers.ranker"
_EXAMPLES, _FEWEST_EXAMPLES, _REQUESTS = 60 * BATCH, 2 * BATCH, 200
_POLL_S, _TIMEOUT_S = 0.25, 3_600.0


def _size_bytes(folder: Path) -> int:
    with suppress(FileNotFoundError):  # the job deletes files meanwhile
        return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file())
    return 0


def _measure(tree: Tree, folder: Path, examples: int, peer_python: str | None) -> Figures:
    """Train and then serve with the peer, or else with Trilith. Raises ChildError."""
    train = ["-m", "benchmarks.peers.with_trilith", str(folder / "job.yaml")]
    predict = ["-m", f"{_PACKAGE}.with_client", str(folder)]
    if peer_python is not None:
        train = predict = ["-m", f"{_PACKAGE}.with_torchrec", str(folder)]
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
    if (trained := result["marks"][-1][0]) != examples:
        raise ChildError(f"{train[1]} trained on {trained:,} of {examples:,} examples")
    requests = min(_REQUESTS, examples // CANDIDATES - 1)
    with Child(tree, [*predict, str(requests)], folder / "predict", python) as child:
        costs = json.loads(child.finish().stdout.splitlines()[-1])
    shutil.rmtree(store)
    return {
        "whole_us": 1e6 * finished.cpu_s / examples,
        "steady_us": steady_us(result["marks"]),
        "peak_mb": finished.peak_bytes / 1e6,
        "store_mb": max(sizes) / 1e6,
        "log_loss": result["log_loss"],
        **costs,
    }


def compare(trilith: Figures, peer: Figures) -> Figures:
    """Return the metrics of one round, and Trilith's relative to the peer's."""
    return {
        **{f"trilith_{name}": value for name, value in trilith.items()},
        **{f"peer_{name}": value for name, value in peer.items()},
        "whole_speed": peer["whole_us"] / trilith["whole_us"],
        "steady_speed": peer["steady_us"] / trilith["steady_us"],
        "request_cost": trilith["request_ms"] / peer["request_ms"],
    }


def _run_rounds(peer_python: str, examples: int, rounds: int) -> Figures:
    tree, results = this_tree(), []
    systems = [("trilith", None), ("peer", peer_python)]
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        notify(f"writing {examples:,} examples")
        # A child's peak memory is at least that of this process, so a child writes the log.
        rate = float(tree.run(["-m", f"{_PACKAGE}.log", str(examples), folder]).stdout)
        Path(folder, "job.yaml").write_text(json.dumps(ranker_job()))
        for number in range(rounds):
            runs = {}
            for name, python in systems[:: -1 if number % 2 else 1]:
                runs[name] = _measure(tree, Path(folder), examples, python)
                values = ", ".join(f"{key} {value:.4g}" for key, value in runs[name].items())
                notify(f"round {number + 1}, {name}: {values}")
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
    add("--examples", type=int, default=_EXAMPLES, help="rounded down to batches (%(default)s)")
    add("--rounds", type=int, default=3, help="number of rounds (%(default)s)")
    add("--folder", type=Path, default=ROOT / ".venv/peers", help="the peers (.venv/peers)")
    add("--no-warm-up", action="store_true", help="assume that all code is compiled")
    add("--json", type=Path, metavar="FILE", help="write the results to this JSON file")
    options = parser.parse_args()
    if options.examples < _FEWEST_EXAMPLES or options.rounds < 1:
        parser.error(f"--examples must be at least {_FEWEST_EXAMPLES}, and --rounds at least 1")
    folder = options.folder.resolve()
    if not (python := folder / "torchrec/bin/python").exists():
        parser.error(f"TorchRec is not installed; run scripts/install_peers.sh {folder} torchrec")
    use_one_core(folder)
    try:
        if not options.no_warm_up:
            notify("compiling in a short round, which is not counted and can take minutes")
            _run_rounds(str(python), _FEWEST_EXAMPLES, 1)
        metrics = _run_rounds(str(python), options.examples // BATCH * BATCH, options.rounds)
    except ChildError as error:
        sys.exit(str(error))
    finish(Options(quick=False, json=options.json), metrics)


if __name__ == "__main__":
    main()
