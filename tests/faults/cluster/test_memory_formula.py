"""A job that syncs every five minutes gets ten times the IDs that fit, and stays within the manual's formula."""

from __future__ import annotations

import json
import os
import re
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.conditions import until
from tests.faults.cluster.load import Load
from tests.faults.cluster.machines import kill
from tests.ports import free_port
from trilith.cluster.admin.client import AdminClient, replicas_from_admin
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.names import NAMESPACE, instance_name, member_name
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.table.memory import row_bytes
from trilith.serving.replica.row_store import ServingTable

if TYPE_CHECKING:
    from ray.cluster_utils import Cluster

    from trilith.base.arrays import F32, U64

JOB = "full"
REPLICA = "replica-0"
GIB = 1 << 30
LIMIT_BYTES = GIB
IDS_PER_RECORD = 50
# The size of a row with 65 weights and as many AdaGrad sums.
ROW_BYTES = 544
RECORDS = -(-10 * LIMIT_BYTES // (ROW_BYTES * IDS_PER_RECORD))
# Each wait covers this share of the stream, so that it ends within the deadline of until().
_STEP = 0.02
_POLL_S = 0.5
_COMPARED_ROWS = 100_000


def formula_bytes(rows_bytes: float, factor: float = 1.3) -> float:
    """Return the most memory of a process, according to docs/guides/memory.md."""
    return 1.5 * GIB + factor * rows_bytes


def write_job(folder: Path, admin: str) -> Path:
    """Write a job whose records each have IDS_PER_RECORD new IDs."""
    rng = np.random.default_rng(0)
    offsets = np.arange(RECORDS + 1) * IDS_PER_RECORD
    columns = {
        "user_id": rng.integers(5_000, size=RECORDS),
        "item_id": rng.integers(1_500, size=RECORDS),
        "tags": pa.ListArray.from_arrays(offsets, np.arange(offsets[-1])),
        "click": rng.random(RECORDS) < 0.3,
    }
    pq.write_table(pa.table(columns), folder / "log.parquet", row_group_size=10_000)

    needs = {role: {"num_cpus": 0.5} for role in ("shard", "worker", "replica")}
    keys = {
        "job": JOB,
        "source": {"format": "parquet", "path": str(folder / "log.parquet")},
        "label": {"column": "click"},
        "features": [
            {"name": "user_id", "kind": "categorical"},
            {"name": "item_id", "kind": "categorical"},
            {"name": "tags", "kind": "multi_valued"},
        ],
        "model": {"kind": "fm", "dim": 64},
        "tables": {"default": {"optimizer": {"kind": "adagrad"}}},
        "train": {"batch_size": 256, "memory": LIMIT_BYTES, "on_full": "evict"},
        "serve": {"listen": "127.0.0.1:0", "sync_interval": "5m"},
        "store": {"url": "kept", "keep": {"checkpoints": 3, "history": None}},
        "admin": {"listen": admin},
        "cluster": {"shards": 1, "standbys": 1, "workers": 1, "replicas": 1, "resources": needs},
    }
    file = folder / "job.yaml"
    file.write_text(json.dumps(keys))
    return file


def actor(member: str) -> Any:
    import ray

    return ray.get_actor(member_name(JOB, member), namespace=NAMESPACE)


def result_of(call: Any) -> Any:
    import ray

    return ray.get(call, timeout=120)


def instances(shards: int) -> list[str]:
    return [instance_name(shard, number) for shard in range(shards) for number in range(2)]


def leaders(shards: int) -> list[str]:
    statuses = {name: result_of(actor(name).hello.remote()) for name in instances(shards)}
    return [name for name, status in statuses.items() if status.role == "leading"]


def have_all_loaded(shards: int) -> bool:
    """Return whether every leader and standby holds its shard."""
    from ray.exceptions import RayActorError

    try:
        statuses = [result_of(actor(name).hello.remote()) for name in instances(shards)]
    except RayActorError, ValueError:  # an actor is restarting, or does not exist yet
        return False
    return all(status.shards == shards for status in statuses)


def pid_of(member: str) -> int:
    return int(result_of(actor(member).__ray_call__.remote(lambda _: os.getpid())))


def peak_bytes(member: str) -> int:
    """Return the highest resident memory that a member's current process has had."""
    status = Path(f"/proc/{pid_of(member)}/status").read_text()
    [kib] = re.findall(r"VmHWM:\s*(\d+)", status)
    return 1024 * int(kib)


def check_peaks(when: str, shards: int, served_share: float) -> None:
    """Check each process against the formula. `served_share` is a replica's row size relative to a shard's."""
    until(lambda: have_all_loaded(shards), "all shards and standbys", _POLL_S)
    bounds = dict.fromkeys(instances(shards), formula_bytes(LIMIT_BYTES))
    bounds[REPLICA] = formula_bytes(shards * LIMIT_BYTES * served_share, 1 + 1 / shards)
    peaks = {member: peak_bytes(member) for member in bounds}
    for member, bound in bounds.items():
        print(f"{when}: {member} took {peaks[member] / GIB:.2f} of {bound / GIB:.2f} GiB")
    assert [member for member, bound in bounds.items() if peaks[member] > bound] == []


def read_replica(replica: Any, table: str, fids: U64) -> tuple[F32, int]:
    """Return the weights of these IDs, and the number of missing ones. This runs in the replica's actor."""
    weights = replica._process.replica.read({table: fids})
    return weights.rows[table], weights.unknown[table]


def check_replica_equals_shards(table: str, shards: int) -> None:
    replica = actor(REPLICA)
    rows = 0
    for leader in map(actor, leaders(shards)):
        fids = result_of(leader.list_fids.remote([table]))
        rows += fids.size
        for first in range(0, fids.size, _COMPARED_ROWS):
            chunk = fids[first : first + _COMPARED_ROWS]
            served, missing = result_of(replica.__ray_call__.remote(read_replica, table, chunk))
            assert missing == 0
            assert np.array_equal(served, result_of(leader.read_rows.remote(table, chunk)))
    assert result_of(replica.hello.remote()).status.rows == rows > LIMIT_BYTES // ROW_BYTES


@pytest.mark.more
@pytest.mark.slow
@pytest.mark.timeout(3_600)
def test_full_job_stays_within_the_formula_and_serves_its_rows(
    cluster: Cluster, tmp_path: Path
) -> None:
    address = f"127.0.0.1:{free_port()}"
    job = JobText.read(write_job(tmp_path, address), spread=ProcessCounts())
    [table] = job.plan().shards[0].tables
    assert row_bytes(table) == ROW_BYTES
    served_share = ServingTable(table, seed=0).row_bytes / ROW_BYTES

    messages: list[str] = []
    notify = messages.append
    started = threading.Event()
    with (
        launch_job(job, cluster.address, wanted=ResumeSpec(), notify=notify, step=notify) as run,
        AdminClient(address) as admin,
    ):

        def trained_records() -> int:
            return min((sum(s.positions.values()) for s in admin.status().shards), default=0)

        def train_to(share: float) -> None:
            while (trained := trained_records()) < share * RECORDS:
                goal = min(trained + _STEP * RECORDS, RECORDS)
                until(lambda goal=goal: trained_records() >= goal, lambda: str(messages), _POLL_S)

        def serves_last_version() -> bool:
            status = admin.status()
            epochs = [shard.epoch for shard in status.shards]
            is_published = not any(
                result_of(actor(name).hello.remote()).unsaved_bytes for name in leaders(2)
            )
            return is_published and [list(r.epochs) for r in status.replicas] == [epochs]

        run.monitor(started, lambda _: started.set())
        until(lambda: any(r.ready for r in admin.status().replicas), "a replica", _POLL_S)
        with Load(replicas_from_admin(address)) as load:
            train_to(0.5)
            check_peaks("before the kill", 1, served_share)
            [leader] = leaders(1)
            kill(pid_of(leader))

            train_to(0.85)
            check_peaks("before the reshard", 1, served_share)
            admin.reshard(2, dry_run=False)

            train_to(1.0)
            until(serves_last_version, "the last model version", _POLL_S)
            check_peaks("at the end", 2, served_share)

        print(f"{load.responded} requests were answered")
        assert load.errors == []
        assert load.responded > 0
        check_replica_equals_shards(table.name, shards=2)
        assert run.finish().unsaved is None
