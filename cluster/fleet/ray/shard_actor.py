"""The Ray actor for a shard server. Imports are kept minimal, because a slow restart stalls training."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil
import ray

from trilith.base.collector import skip_needless_collections
from trilith.base.log_format import configure_logging
from trilith.base.module_calls import delegate_module_calls
from trilith.base.switching import SWITCH_INTERVAL_S
from trilith.base.thread_limit import record_thread_limit
from trilith.ps.actor import ShardActor
from trilith.ps.server.warmup import warm_up

if TYPE_CHECKING:
    from trilith.cluster.fleet.ray.sharing import SharedPaths
    from trilith.ps.actor import ShardActorSpec
    from trilith.ps.shard.spec import ShardSpec


class JobShardActor(ShardActor):
    """The Ray actor for a shard server. It starts without any weights."""

    def __init__(self, spec: ShardActorSpec, holds: ShardSpec, paths: SharedPaths) -> None:
        """Check the store, compile the kernels that `holds` needs, and start. Raises NotSharedError."""
        set_up_process(self)
        delegate_module_calls()  # a rollback compares the checkpoint's module with the job's
        paths.guard_stores()
        paths.require("store", spec.store)
        warm_up(holds)
        super().__init__(spec)


def set_up_process(actor: object) -> None:
    """Set up an actor's process: its name, threads, garbage collection and logging."""
    # Ray names a process after its actor class. Make ps show ray::clicks.shard-0.1, not ray::JobShardActor.
    type(actor).__name__ = ray.get_runtime_context().get_actor_name() or type(actor).__name__
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    record_thread_limit(_node_environment())
    skip_needless_collections()
    configure_logging()


def _node_environment() -> dict[str, str]:
    """Return the environment with which Ray was started on this machine. An actor's own includes Ray's defaults."""
    with suppress(psutil.Error):
        return psutil.Process(os.getppid()).environ()
    return {}
