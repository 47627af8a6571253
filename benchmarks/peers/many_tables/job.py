"""Run the job of tables alone that holds a benchmark's embeddings."""

from __future__ import annotations

import json
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from benchmarks.served_job import admin_address, serving

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path


def job_keys(features: Sequence[str], dim: int) -> dict[str, Any]:
    """Return the keys of a job with two shards, and with the default replica, syncs and checkpoints."""
    optimizer = {"kind": "adagrad", "initial_accumulator": 0}
    return {
        "job": "tables",
        "features": [{"name": name, "kind": "categorical"} for name in features],
        "tables": {"default": {"dim": dim, "optimizer": optimizer}},
        "train": {"shards": 2},
        "store": {"url": "store"},
        "serve": {"listen": "127.0.0.1:0"},
        "status_page": "off",
    }


@contextmanager
def running_job(folder: Path, features: Sequence[str], dim: int) -> Iterator[tuple[int, Path]]:
    """Run `trilith serve` in a folder, and yield its process ID and its store."""
    file = folder / "job.yaml"
    file.write_text(json.dumps(job_keys(features, dim)))
    with serving(file) as (pid, _):
        admin_address(folder / "store")  # waits until a loop can connect
        yield pid, folder / "store"
