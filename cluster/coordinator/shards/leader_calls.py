"""Call all shard leaders of a job at once."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import ShardUnavailableError
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.server.port import ShardPort

_CALL_TIMEOUT_S = 60.0


def call_all_leaders[R](
    job: CoordinatorContext,
    what: str,
    ask: Callable[[ShardPort], R],
    requested: WaitReporter = NO_REPORTER,
) -> list[R]:
    """Return the results of `ask` in shard order. Raises the first error, or ShardUnavailableError."""
    led = job.leaders.by_shard()
    if len(led) < job.shard_count:
        missing = [shard for shard in range(job.shard_count) if shard not in led]
        raise ShardUnavailableError(
            f"shard {missing[0]}", "the shard's leader is being replaced; try again shortly"
        )
    answers = job.fanout.call_all(
        what, led, lambda _, leader: ask(leader.instance.port), _CALL_TIMEOUT_S, requested
    )
    answers.raise_first_error()
    return [answers.results[shard] for shard in sorted(led)]
