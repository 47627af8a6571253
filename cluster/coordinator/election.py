"""Which of the processes of a shard is to lead it, and what it must do first."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.fleet import ShardSeat
    from trilith.ps.block.block import Cursor
    from trilith.ps.server.port import ShardServerStatus


@dataclass(frozen=True, slots=True)
class Candidate:
    """A seat, and what its process said of itself."""

    seat: ShardSeat
    status: ShardServerStatus


@dataclass(frozen=True, slots=True)
class Election:
    """adopt: it leads already. promote: as it stands. restore: from the newest checkpoint first."""

    how: Literal["adopt", "promote", "restore"]
    candidate: Candidate


def elect(
    candidates: Sequence[Candidate],
    shard: int,
    shards: int,
    saved: Cursor,
    *,
    may_keep: bool = True,
    avoid: str | None = None,
) -> Election | None:
    """Of the processes that answer; None where there is none.

    saved: where the store has the shard. A candidate behind that is unusable: what it holds cannot be saved
    any more. Generations are compared first, then epochs. may_keep: False: what they hold is not what the
    job is to go on from. avoid: the process that is to be replaced, taken only where there is no other.
    """
    found = [one for one in candidates if one.status.process != avoid]
    useful = [one for one in found if may_keep and _stands(one, shard, shards, saved)]
    if useful:
        best = max(useful, key=_rank)
        return Election("adopt" if best.status.role == "leading" else "promote", best)
    # One that holds nothing first: it has nothing to lose, and the memory for it.
    ranked = sorted(
        found or candidates, key=lambda one: (one.status.role != "empty", one.seat.name)
    )
    return Election("restore", ranked[0]) if ranked else None


def _rank(one: Candidate) -> tuple[bool, tuple[int, int], str]:
    """One that leads already comes first, then the one that is furthest."""
    return one.status.role == "leading", _age(one.status.cursor), one.seat.name


def _stands(one: Candidate, shard: int, shards: int, saved: Cursor) -> bool:
    status = one.status
    return (
        (status.shard, status.shards) == (shard, shards)
        and status.cursor is not None
        and _age(status.cursor) >= _age(saved)
        and not has_uncommitted_rollback(status, saved)
    )


def has_uncommitted_rollback(status: ShardServerStatus, saved: Cursor) -> bool:
    """Return whether a process holds the result of a rollback that the store does not have."""
    return status.rolled_back_at > saved.generation


def _age(cursor: Cursor | None) -> tuple[int, int]:
    """What cursors of one shard are ordered by: the generation comes first."""
    return (0, 0) if cursor is None else (cursor.generation, cursor.epoch)
