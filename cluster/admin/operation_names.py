"""The names that identify admin operations in a job's status and in `ps-admin cancel`."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.ps.store.manifest import Skips

PRUNE = "prune"
EXPIRE = "expire"
SCALE = "scale"


def snapshot_label(name: str) -> str:
    return f"snapshot {name}"


def rollback_label(epoch: int, skips: Skips) -> str:
    return f"{'rollback' if skips else 'restore'} to epoch {epoch}"


def reshard_label(shards: int) -> str:
    return f"reshard to {shards}"


def failover_label(shard: int) -> str:
    return f"failover of shard {shard}"


def promote_label(model: str) -> str:
    return f"promote {model}"


def add_model_label(file: str, share: float) -> str:
    return f"add the model of {file} for {share:.2%}"


def share_model_label(model: str, share: float) -> str:
    return f"give {model} {share:.2%}"


def remove_model_label(model: str) -> str:
    return f"remove {model}"
