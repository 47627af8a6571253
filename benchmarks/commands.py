"""Run `trilith train` and Vowpal Wabbit as subprocesses for benchmarks.train and benchmarks.peers."""

from __future__ import annotations

import importlib
import json
import re
import string
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from benchmarks.harness import median

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    import pyarrow as pa

_VW = (sys.executable, "-m", "vowpalwabbit")
_LOSS = re.compile(r"average loss = ([\d.]+)")
_DEADLINE_S = 240


class Pass(NamedTuple):
    """One pass of a command. learning_s: without the start of its process. log_loss: progressive."""

    learning_s: float
    process_s: float
    log_loss: float


def write_for_vw(path: Path, log: pa.Table, names: Sequence[str], *, spaces: bool) -> Path:
    """Append a log to a file in VW's format. With `spaces`, each field has a namespace, as --rank needs."""
    # benchmarks.peers imports this module, and must stay small.
    compute: Any = importlib.import_module("pyarrow.compute")
    with path.open("a") as file:
        for batch in log.to_batches():
            parts: list[Any] = [compute.if_else(compute.greater(batch["click"], 0), "1", "-1")]
            for letter, name in zip(string.ascii_letters, names, strict=False):
                space = f" |{letter}" if spaces else " |f" if name == names[0] else ""
                parts += f"{space} {name}=", batch[name].cast("string")
            file.writelines(compute.binary_join_element_wise(*parts, "\n", "").to_pylist())
    return path


def timed(command: Sequence[str]) -> tuple[float, str]:
    """(seconds, what it said)."""
    began_s = time.perf_counter()
    done = subprocess.run(command, capture_output=True, text=True, timeout=_DEADLINE_S, check=False)
    took_s, output = time.perf_counter() - began_s, done.stderr + done.stdout
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} exited with code {done.returncode}:\n{output}")
    return took_s, output


def vw_loss(output: str) -> float:
    """Return the progressive loss in VW's output."""
    found = _LOSS.search(output)
    if found is None:
        raise RuntimeError(f"vowpalwabbit did not report a loss:\n{output}")
    return float(found[1])


class VowpalWabbit:
    """Passes over its binary cache, which is made first."""

    def __init__(self, text: Path, bits: int, *learner: str) -> None:
        cache = text.with_suffix(f".{bits}.cache")
        self._command = [
            *(*_VW, "--loss_function", "logistic", "-b", str(bits), *learner),
            *("-d", str(text), "--cache_file", str(cache), "--progress", "10000000"),
        ]
        timed(self._command)
        self._start_s = median([timed([*_VW, "--version"])[0] for _ in range(3)])

    def run(self) -> Pass:
        """One pass."""
        took_s, output = timed(self._command)
        return Pass(took_s - self._start_s, took_s, vw_loss(output))


class Train:
    """Passes of `trilith train` by example over an Arrow file, with all columns of these names as ids."""

    def __init__(self, job: Path, arrow: Path, names: Sequence[str], **settings: Any) -> None:
        """job: where to write its file. settings: more of that."""
        self._job = job
        whole = {
            "job": job.stem,
            "source": {"format": "arrow", "path": str(arrow)},
            "event_time": {"column": "event_ts_us", "unit": "us"},
            "label": {"column": "click"},
            "features": [{"name": name, "kind": "categorical"} for name in names],
            "admin": None,
        }
        job.write_text(json.dumps(whole | settings))

    def run(self) -> Pass:
        """One pass; it says itself how long it took from its first record to its last epoch."""
        outcome = self._job.with_suffix(".json")
        command = [sys.executable, "-m", "trilith", "train", str(self._job)]
        took_s, _ = timed([*command, "--quiet", "--json", str(outcome)])
        found = json.loads(outcome.read_text())
        return Pass(found["elapsed_s"], took_s, found["log_loss"])
