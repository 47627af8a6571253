"""Run the job of tables alone that holds a benchmark's embeddings."""

from __future__ import annotations

import json
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from benchmarks.other_tree import TIMEOUT_S, ChildError, this_tree
from trilith.base.errors import TrilithError
from trilith.cluster.admin.offline.store import OfflineStore

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

# A local collection with this seed has the same initial values.
SEED = 0
_POLL_S = 0.2


def job_keys(features: Sequence[str], dim: int, optimizer: str) -> dict[str, Any]:
    """Return the keys of a job with two shards, and with the default syncs and checkpoints."""
    return {
        "job": "tables",
        "features": [{"name": name, "kind": "categorical"} for name in features],
        "tables": {"default": {"dim": dim, "optimizer": {"kind": optimizer}}},
        "train": {"shards": 2, "seed": SEED},
        "store": {"url": "store"},
        "serve": {"listen": "127.0.0.1:0"},
        "status_page": "off",
    }


@contextmanager
def running_job(folder: Path, keys: dict[str, Any], *, serves: bool) -> Iterator[tuple[int, Path]]:
    """Run a job in a folder, and yield its process ID and its store. Raises ChildError if it does not start.

    serves: Whether to run `trilith serve`, which adds a replica, in place of `trilith train`.
    """
    file = folder / "job.yaml"
    file.write_text(json.dumps(keys))
    command = ["serve"] if serves else ["train", "--no-report"]
    arguments = ["-m", "trilith", *command, str(file), "--quiet"]

    with this_tree().start(arguments, folder / "job") as child:
        deadline_s = time.monotonic() + TIMEOUT_S
        while not _has_admin_service(folder / "store"):
            if not child.runs or time.monotonic() > deadline_s:
                raise ChildError(f"the job of tables did not start\n{child.said()}")
            time.sleep(_POLL_S)
        try:
            yield child.pid, folder / "store"
        finally:
            child.stop()


def _has_admin_service(store: Path) -> bool:
    with suppress(TrilithError):  # the store does not exist yet
        return OfflineStore.open(str(store)).admin_address() is not None
    return False
