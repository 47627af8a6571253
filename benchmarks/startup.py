"""Measure how long commands and Model.fit take to start, relative to `python -c "import numba, pyarrow"`.

    python -m benchmarks.startup           warm starts, and one first run with an empty kernel cache
    python -m benchmarks.startup --quick   fewer warm starts, and no first run

The job is examples/custom-csv.yaml, which has 240 records. Each round runs every command once. A ratio is the
median over the rounds, of wall-clock time or of CPU time.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.harness import finish, medians, notify, parse_options

_ROOT = Path(__file__).resolve().parents[1]
_JOB = str(_ROOT / "examples" / "custom-csv.yaml")
_DATA = str(_ROOT / "examples" / "data" / "recipes.csv")
_BASELINE = ("-c", "import numba, pyarrow")
_COMMANDS = {
    "train": ("-m", "trilith", "train", _JOB),
    "validate": ("-m", "trilith", "job", "validate", _JOB),
    "fit": ("-c", f"import trilith; trilith.Model(label='cooked').fit({_DATA!r})"),
    "help": ("-m", "trilith", "--help"),
    "admin_help": ("-c", "from trilith.cli.admin import main; main()", "--help"),
}
_DEADLINE_S = 240


class _Took(NamedTuple):
    wall_s: float
    cpu_s: float


def _cpu_of_children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _run(arguments: tuple[str, ...], folder: str, **variables: str) -> _Took:
    """Run Python in `folder` with bytecode caching, as in a normal installation, and return its times."""
    environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTHONPATH": str(_ROOT)}
    # Idle BLAS threads would add CPU time to the baseline only, because Trilith starts none.
    environment |= {"OPENBLAS_NUM_THREADS": "1", **variables}
    began_s, used_s = time.perf_counter(), _cpu_of_children_s()
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=_DEADLINE_S,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(
            f"{' '.join(arguments)} exited with code {done.returncode}:\n{done.stderr}"
        )
    return _Took(time.perf_counter() - began_s, _cpu_of_children_s() - used_s)


def _round(folder: str) -> dict[str, float]:
    baseline = _run(_BASELINE, folder)
    found = {"import_s": baseline.wall_s}
    for name, arguments in _COMMANDS.items():
        took = _run(arguments, folder)
        found[f"{name}_s"] = took.wall_s
        found[f"{name}_vs_import"] = took.wall_s / baseline.wall_s
        found[f"{name}_cpu_vs_import"] = took.cpu_s / baseline.cpu_s
    return found


def main() -> None:
    options = parse_options(__doc__.splitlines()[0])
    with TemporaryDirectory(prefix="trilith-startup-") as folder:
        notify("filling the caches")
        _round(folder)
        notify("measuring warm starts")
        metrics = medians([_round(folder) for _ in range(3 if options.quick else 9)])
        if not options.quick:
            notify("measuring a first run")
            cache = str(Path(folder) / "kernels")
            first = _run(_COMMANDS["train"], folder, NUMBA_CACHE_DIR=cache, TRILITH_KERNELS="")
            metrics |= {"first_train_s": first.wall_s, "first_train_cpu_s": first.cpu_s}
    finish(options, metrics)


if __name__ == "__main__":
    main()
