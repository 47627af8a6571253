"""Compare mean and attention pooling of a history feature: python -m experiments.attention

DeepFM trains on the slates of experiments.nightly: one week of EB-NeRD, and the first million examples of Globo.com.
GAUC is progressive. The 95% intervals are over initialization seeds, starting at 0, and gains are paired by seed.

The logs are not part of the repository. Preparing them needs pandas and zstandard.
"""

from __future__ import annotations

import os

os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

import sys
import tempfile
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.other_tree import data_folder
from experiments.nightly import COLUMNS, run
from experiments.report import parse_options, report_gains
from trilith import Job


def gauc_of(file: Path, statistics: str | None, pooling: str, seed: int, examples: int) -> float:
    features: list[Any] = [{"name": name, "kind": "categorical"} for name in COLUMNS[file.stem]]
    if pooling != "without":
        features.append(
            {
                "name": "read",
                "kind": "history",
                "of": "article",
                "by": "user_id",
                "pooling": pooling,
            }
        )
    job = {
        "job": "attention",
        "source": {"format": "parquet", "path": str(file)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "label"},
        "features": features,
        "statistics": statistics,
        "model": {"kind": "deepfm"},
        "train": {
            "seed": seed,
            "batch_size": None if statistics else 256,
            "metrics": {"impression": "group"},
        },
        "admin": None,
    }
    found = Job(job).train(max_examples=examples).ranking["gauc"] or float("nan")
    print(f"{file.stem}, statistics {statistics}, {pooling}, seed {seed}: {found:.4f}", flush=True)
    return found


def main() -> None:
    """Run it."""
    options = parse_options(
        str(__doc__).splitlines()[0], seeds=3, quick="use only 100,000 examples of each log"
    )
    data, examples = data_folder(), 100_000 if options.quick else 1_000_000
    with tempfile.TemporaryDirectory(prefix="trilith-attention-") as made:
        folder = Path(made)
        run([sys.executable, data.parent / "nightly/examples.py", data, folder], folder)
        found = {
            f"{name}, {'statistics' if statistics else 'ids'}": {
                pooling: [
                    gauc_of(folder / f"{name}.parquet", statistics, pooling, seed, examples)
                    for seed in range(options.seeds)
                ]
                for pooling in ("without", "mean", "attention")
            }
            for name, statistics in product(COLUMNS, (None, "auto"))
        }
    report_gains(options.out, "attention", "GAUC", found)


if __name__ == "__main__":
    main()
