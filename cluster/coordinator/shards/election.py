"""Elect the leader process of a shard, and decide whether it must first load a checkpoint."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.cluster.coordinator.fleet import ShardInstance
    from trilith.ps.block.block import Cursor
    from trilith.ps.server.port import ShardServerStatus


@dataclass(frozen=True, slots=True)
class Candidate:
    """A shard instance and the status that its process reported."""

    instance: ShardInstance
    status: ShardServerStatus


@dataclass(frozen=True, slots=True)
class Election:
    """A shard's chosen leader. `how` is adopt (already leads), promote (up to date) or restore (must reload)."""

    how: Literal["adopt", "promote", "restore"]
    candidate: Candidate


def elect_leader(
    candidates: Sequence[Candidate],
    shard: int,
    shards: int,
    saved: Cursor,
    *,
    may_keep: bool = True,
    avoid: str | None = None,
    leaving: Collection[str] = (),
) -> Election | None:
    """Choose a leader among the responsive processes, or return None if there are none.

    saved: The shard's version in the checkpoint store. A candidate with an older version must be restored.
    may_keep: If False, the leader is always restored from the store.
    avoid: The process to replace. It is chosen only if there is no other.
    leaving: The names of the instances whose machines will end. Among equally usable processes, they come last.
    """
    preferred = [candidate for candidate in candidates if candidate.status.process != avoid]
    up_to_date = [
        candidate
        for candidate in preferred
        if may_keep and _is_up_to_date(candidate, shard, shards, saved)
    ]
    if up_to_date:
        best = max(up_to_date, key=lambda candidate: _candidate_sort_key(candidate, leaving))
        return Election("adopt" if best.status.role == "leading" else "promote", best)

    # Prefer an empty process, which has nothing to lose and has free memory.
    ranked = sorted(
        preferred or candidates,
        key=lambda candidate: (
            candidate.instance.name in leaving,
            candidate.status.role != "empty",
            candidate.instance.name,
        ),
    )
    return Election("restore", ranked[0]) if ranked else None


def _candidate_sort_key(
    candidate: Candidate, leaving: Collection[str]
) -> tuple[bool, bool, tuple[int, int], str]:
    """Return a sort key that prefers the current leader, then an instance that stays, then the newest model version."""
    return (
        candidate.status.role == "leading",
        candidate.instance.name not in leaving,
        _cursor_sort_key(candidate.status.cursor),
        candidate.instance.name,
    )


def _is_up_to_date(candidate: Candidate, shard: int, shards: int, saved: Cursor) -> bool:
    status = candidate.status
    return (
        (status.shard, status.shards) == (shard, shards)
        and status.cursor is not None
        and _cursor_sort_key(status.cursor) >= _cursor_sort_key(saved)
        and not has_uncommitted_rollback(status, saved)
    )


def has_uncommitted_rollback(status: ShardServerStatus, saved: Cursor) -> bool:
    """Return whether a shard server has applied a rollback that was never committed to the checkpoint store."""
    # `rolled_back_at` is the generation of the rollback. A commit would have saved that generation or a later one.
    return status.rolled_back_at > saved.generation


def _cursor_sort_key(cursor: Cursor | None) -> tuple[int, int]:
    return (0, 0) if cursor is None else (cursor.generation, cursor.epoch)
