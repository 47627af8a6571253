"""The rows of benchmarks.peers: their names, their commands, and the metrics of one run."""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks import peers
from benchmarks.commands import vw_loss
from benchmarks.other_tree import Child

if TYPE_CHECKING:
    from benchmarks.harness import Figures
    from benchmarks.other_tree import Tree

_TIMEOUT_S = 3_600.0
# The steady speed excludes this many examples, or the first quarter of a shorter log.
_WARM_UP_EXAMPLES = 65_536
_PEER = re.compile(r"(torchrec)(-rowwise)?|(tfra)|(vw)(-cache)?")
_TRILITH = re.compile(
    r"(logistic|fm|pairs|deepfm|wide|statistics|matched|rowwise)(-csv)?(?:-([1-9]\d*)shards)?(@before)?"
)
_PEER_LOGS = {"torchrec": "rows", "tfra": "parquet", "vw": "vw"}


@dataclass(frozen=True, slots=True)
class Row:
    """One command to measure. `kind` is a peer or a kind of Trilith job, and `suffix` is that of its log."""

    name: str
    kind: str
    suffix: str
    shards: int = 1

    @property
    def is_peer(self) -> bool:
        """Whether the row needs the environment of its kind."""
        return self.kind in _PEER_LOGS


def parse_row(name: str) -> Row:
    """Return the row with this name. Raises ValueError."""
    if _PEER.fullmatch(name):
        kind = name.partition("-")[0]
        return Row(name, kind, _PEER_LOGS[kind])
    if found := _TRILITH.fullmatch(name):
        return Row(name, found[1], "csv" if found[2] else "parquet", int(found[3] or 1))
    raise ValueError(f"unknown row {name!r}; --help lists the rows")


def python_of(row: Row, folder: Path) -> str:
    """Return the interpreter of a row, given the folder of the peers' environments."""
    return str(folder / row.kind / "bin" / "python") if row.is_peer else sys.executable


def use_one_core(folder: Path) -> None:
    """Confine this process and its children to one core, and let them keep their compiled code."""
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    threads = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "TORCHINDUCTOR_COMPILE_THREADS")
    os.environ |= dict.fromkeys(threads, "1")
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(folder / "inductor")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)


def job_of(row: Row, log: Path) -> dict[str, Any]:
    """Return the job file of one of Trilith's rows."""
    counts: dict[str, Any] = {"kind": "categorical" if row.kind == "logistic" else "numeric"}
    job: dict[str, Any] = {
        "job": "peers",
        "source": {"format": row.suffix, "path": str(log)},
        "event_time": {"column": "time", "unit": "s"},
        "label": {"column": "click"},
        "model": {
            "kind": {"logistic": "logistic", "fm": "fm", "pairs": "fm"}.get(row.kind, "deepfm")
        },
        "train": {"shards": row.shards},
        "admin": "off",
        "status_page": "off",
    }
    if row.kind in ("pairs", "statistics"):
        job[row.kind] = "auto"
    if row.kind == "wide":
        job["model"] |= {"dim": peers.DIM, "hidden": peers.HIDDEN}
    if row.kind in ("matched", "rowwise"):
        optimizer = {
            "kind": "adagrad" if row.kind == "matched" else "rowwise_adagrad",
            "learning_rate": peers.EMBEDDING_RATE,
            "initial_accumulator": peers.ACCUMULATOR,
        }
        counts |= {"transform": "log1p", "mean": peers.COUNT_MEAN, "scale": 1}
        job["model"] |= {"dim": peers.DIM, "hidden": peers.HIDDEN}
        job["tables"] = {"default": {"optimizer": optimizer}}
        job["dense"] = {"optimizer": {"kind": "adam", "learning_rate": peers.DENSE_RATE}}
        job["train"] |= {
            "batch_size": peers.BATCH,
            "grain": "batch",
            "initial_bias": peers.INITIAL_BIAS,
        }
    job["features"] = [{"name": name, "kind": "categorical"} for name in peers.IDS]
    job["features"] += [{"name": name, **counts} for name in peers.COUNTS]
    return job


def _arguments(row: Row, log: Path, scratch: Path) -> list[str]:
    variant = row.name.split("-")[1:]
    if row.kind == "vw":
        cache = ["--cache"] if variant else []
        return ["-m", "vowpalwabbit", "--loss_function", "logistic", "-d", str(log), *cache]
    if row.is_peer:
        return ["-m", f"benchmarks.peers.with_{row.kind}", str(log), *variant]
    (scratch / "job.yaml").write_text(json.dumps(job_of(row, log)))
    return ["-P", str(Path(__file__).with_name("with_trilith.py")), str(scratch / "job.yaml")]


def steady_us(marks: list[tuple[int, float]]) -> float:
    """Return the CPU microseconds per example after the warm-up, from (examples, CPU seconds) after each batch."""
    examples, cpu_s = marks[-1]
    warm_up = min(_WARM_UP_EXAMPLES, examples // 4)
    first, first_s = next(mark for mark in marks if mark[0] >= warm_up)
    return 1e6 * (cpu_s - first_s) / (examples - first)


def measure(row: Row, tree: Tree, folder: Path, log: Path, examples: int) -> Figures:
    """Run a row's command in a tree, and return its metrics. Raises ChildError."""
    with tempfile.TemporaryDirectory(prefix="trilith-") as name:
        arguments, output = _arguments(row, log, Path(name)), Path(name, "child")
        with Child(tree, arguments, output, python_of(row, folder)) as child:
            finished = child.finish(_TIMEOUT_S)
        found = {"whole_us": 1e6 * finished.cpu_s / examples, "peak_mb": finished.peak_bytes / 1e6}
        if row.kind == "vw":
            return found | {"log_loss": vw_loss(child.said())}
    result = json.loads(finished.stdout.splitlines()[-1])
    if (trained := result["marks"][-1][0]) != examples:
        raise RuntimeError(f"{row.name} trained on {trained:,} of {examples:,} examples")
    return {"steady_us": steady_us(result["marks"]), **found, "log_loss": result["log_loss"]}
