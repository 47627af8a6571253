"""The process of a shard in its seat. It imports what a shard needs, and no more: until it is there
again after a failure, nobody learns.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import ray

from trilith.base.log_format import configure_logging
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.ps.actor import ShardActor
from trilith.ps.server.warmup import warm_up

if TYPE_CHECKING:
    from trilith.ps.actor import ShardActorSpec
    from trilith.ps.shard_spec import ShardSpec


class JobShardActor(ShardActor):
    """A process of a shard, ready to be told what to hold."""

    def __init__(self, spec: ShardActorSpec, holds: ShardSpec) -> None:
        """holds: a shard like the one it will be told to hold: what that takes is compiled."""
        settle(self)
        warm_up(holds)
        super().__init__(spec)


def settle(actor: object) -> None:
    """Set the process of an actor up: its name, turns of its threads, and what it logs."""
    # Ray calls a process after the class of its actor, and all of a job's shards would look the same in ps:
    # ray::clicks.shard-0.1, not ray::JobShardActor.
    type(actor).__name__ = ray.get_runtime_context().get_actor_name() or type(actor).__name__
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    configure_logging()
