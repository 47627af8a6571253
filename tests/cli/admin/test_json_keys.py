"""The JSON of ps-admin: keys that scripts rely on."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import pytest

from trilith.cluster.admin.offline.reports import (
    DamagedFile,
    ExportReport,
    SnapshotDeletion,
    VerifiedCheckpoint,
    VerifyReport,
)
from trilith.cluster.coordinator.reports import (
    Checkpoint,
    FailoverReport,
    JobStatus,
    PruneReport,
    ReshardReport,
    RollbackReport,
    ScaleReport,
    ServedModel,
    Trainer,
)
from trilith.ps.status import (
    InspectedRow,
    InspectedSlot,
    ReplicaStatus,
    ShardStatus,
    StoreStatus,
    TableStatus,
)

# Scripts rely on these keys: add to them, and change none.
KEYS: dict[type, str] = {
    JobStatus: "job model version pid host started_us now_us state paused generation epoch examples "
    "examples_per_s event_ts_us metrics quarantined skips shards replicas store models",
    ServedModel: "name label share ready replicas behind_s age_s answers fault score trainer value",
    Trainer: "job store state host pid silent_s ended_us",
    ShardStatus: "shard generation epoch event_ts_us positions rows allocated_bytes pushes_applied "
    "pushes_repeated standby_epoch",
    ReplicaStatus: "address ready epochs generations rows staleness_p50_s staleness_p99_s last_error "
    "age_s",
    StoreStatus: "url state committed_epoch committed_us checkpoints stored_bytes "
    "compacting last_error",
    TableStatus: "name width state_width optimizer initializer row_bytes rows rows_by_shard "
    "capacity_rows rows_admitted rows_expired rows_evicted occurrences_refused allocated_bytes slots",
    InspectedRow: "table fid slot shard bucket present last_seen_s expires_s weights state occurrences",
    InspectedSlot: "table slot settings rows oldest_seen_s newest_seen_s examples",
    Checkpoint: "epoch generation created_us event_ts_us shards positions rows bytes_to_read aligned "
    "pinned_by",
    PruneReport: "dry_run checkpoints files bytes",
    RollbackReport: "dry_run from_epoch to_epoch epoch generation positions skips rows_changed "
    "rows_removed seconds learned_again",
    ReshardReport: "dry_run shards_before shards_after epoch generation rows seconds",
    ScaleReport: "workers replicas partitions",
    FailoverReport: "shard source generation epoch positions seconds",
    VerifyReport: "url files bytes checkpoints newest_restorable_epoch damaged unneeded foreign",
    VerifiedCheckpoint: "epoch generation restorable damaged_files",
    DamagedFile: "name fault",
    ExportReport: "source destination epoch generation files bytes",
    SnapshotDeletion: "dry_run snapshot epoch",
}


@pytest.mark.parametrize("kind", KEYS, ids=lambda kind: kind.__name__)
def test_json_output_keys_are_stable(kind: Any) -> None:
    assert {field.name for field in fields(kind)} >= set(KEYS[kind].split())
