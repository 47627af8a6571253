"""The job that is broken: it counts, so that what it must come to is known for any place in its stream."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from tests.cluster.fleet import counting

if TYPE_CHECKING:
    from pathlib import Path

JOB = "broken"
SHARDS, WORKERS, REPLICAS, PARTITIONS = 2, 2, 2, 4
BATCH = 64
# A share runs beside other tests. The whole has workers that are never idle.
REST_S = 0.0 if "TRILITH_FAULTS" in os.environ else 0.03


def write_job(folder: Path, admin: str, *, standbys: int, store: str = "kept") -> Path:
    """A job without end, that publishes and saves often; a machine has room for most of it."""
    return counting.write_job(
        folder,
        rest_s=REST_S,
        job=JOB,
        source={"format": "synthetic", "partitions": PARTITIONS},
        statistics=counting.STATISTICS_OF_ITEMS,
        train={"batch_size": BATCH, "active_workers": "all"},
        admin={"listen": admin},
        store={
            "url": store,
            "checkpoint_every": "500ms",
            "keep": {"checkpoints": 20, "history": None},
        },
        cluster={
            "shards": SHARDS,
            "standbys": standbys,
            "workers": WORKERS,
            "replicas": REPLICAS,
            "standby_apart": "required",
            "replicas_apart": "required",
            "hang_timeout": "5s",
            "resources": {role: {"num_cpus": 0.5} for role in ("shard", "worker", "replica")},
        },
    )
