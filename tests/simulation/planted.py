"""Bugs that are planted in the product's code, to show that the simulation finds them."""

from __future__ import annotations

import inspect
import textwrap
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

from trilith.cluster.coordinator.checkpointing import barrier
from trilith.cluster.coordinator.checkpointing.last_checkpoint import LastCheckpoint
from trilith.cluster.coordinator.operations import resharding, rollback
from trilith.cluster.coordinator.publishing.withdrawals import WithdrawalList
from trilith.cluster.coordinator.shards.leadership import LeaderElector
from trilith.cluster.coordinator.state.members import Members
from trilith.ingest.events_service.catalog import JobCatalog
from trilith.ingest.events_service.relay import EventsRelay
from trilith.ps.server import saving
from trilith.ps.server.replication import Replication
from trilith.ps.shard.progress import Progress
from trilith.ps.shard.shard import Shard
from trilith.ps.store.writer import StoreWriter
from trilith.serving.replica.layer_versions import LayerVersions
from trilith.serving.replica.replica import Replica
from trilith.serving.replica.replication import LeaderReplication
from trilith.serving.replica.shard_set import ShardSet
from trilith.worker.assigned_stream import AssignedStream

if TYPE_CHECKING:
    from collections.abc import Iterator


@dataclass(frozen=True)
class Bug:
    """An edit of one function: `wrong` replaces `right` in its source."""

    description: str
    function: Any
    right: str
    wrong: str


BUGS = {
    "finished": Bug(
        "the job counts as finished although a leader was replaced while it stopped",
        LastCheckpoint.commit,
        "finished == job.leaders.routing_table.version",
        "finished is not None",
    ),
    "election": Bug(
        "a new leader reuses the generation of its predecessor",
        LeaderElector._elect_and_activate,
        "job.store.next_generation()",
        "(before and before.leader.generation) or job.store.next_generation()",
    ),
    "commit": Bug(
        "a checkpoint names a block that the store has failed to write",
        saving.save_blocks,
        "n_bytes = write_block(location, merged.block, on_progress)",
        "try:\n        n_bytes = write_block(location, merged.block)\n"
        "    except Exception:\n        n_bytes = 0",
    ),
    "fencing": Bug(
        "a shard accepts pushes from the former owner of a partition",
        Progress.check_owner,
        "if generation < owner:",
        "if False:",
    ),
    "barrier": Bug(
        "the barrier does not wait for workers to pause",
        barrier._unpaused_workers,
        "heartbeat.barrier != number",
        "False",
    ),
    "resharding": Bug(
        "the new shards are published before their bases are committed",
        resharding._commit_new_shards,
        "coordinator.checkpoints.commit_chains()",
        "store.require_checkpoint()",
    ),
    "count": Bug(
        "the job reports only the examples that the workers' heartbeats have delivered",
        Members.record_applied,
        "must_match and reported != applied",
        "False",
    ),
    "withdrawal": Bug(
        "a new coordinator's first change drops the stored withdrawals",
        WithdrawalList._save,
        "self.current.apply(changes)",
        "(Withdrawals(version=self.current.version) if self._failed_writes else self.current).apply(changes)",
    ),
    "item-retry": Bug(
        "each attempt of an item call gets a new time",
        EventsRelay.call,
        "not request.event_ts_us",
        "False",
    ),
    "item-order": Bug(
        "a change that the store has failed to save later overwrites newer ones",
        JobCatalog.retry_unsaved,
        "self._change(changes,",
        "self._change([change._replace(times_us=None) for change in changes],",
    ),
    "deletion": Bug(
        "a leader publishes the deleted rows that a rollback has restored",
        Shard.begin_seal,
        "self.remove_forgotten()",
        "pass",
    ),
    "held-deletion": Bug(
        "a replica serves the deleted rows of a checkpoint that it loads",
        Replica._publish,
        "if self.deleted is not None:",
        "if False:",
    ),
    "lost-layers": Bug(
        "a standby advances its offsets without the updates of the layers",
        Replication._replicate_once,
        "if not block.lacks_layers:",
        "if True:",
    ),
    "lost-publication": Bug(
        "a worker drops the layers that it has not published, but the shards count them as published",
        Shard.fence,
        "self._progress.fence(owners)",
        "self._progress.fence(owners); self._lag.offsets.clear()",
    ),
    "mixed-layers": Bug(
        "a replica serves each shard's layers as they arrive",
        LayerVersions.receive,
        "if self._have_one_version():",
        "if True:",
    ),
}


# The faults in recovery of release 0431b5b. Each reverts the edits that fixed it.
REVERTED = {
    "retired-offsets": [
        Bug(
            "workers take a file with a retired offset for unread",
            AssignedStream.offsets_with_retired.fget,
            "if retired\n",
            "if False\n",
        )
    ],
    "pruned-target": [
        Bug(
            "a rollback does not pin its checkpoint",
            rollback._validate_rollback.__wrapped__,
            "with store.maintenance.pin_checkpoint(target.at):",
            "if True:",
        )
    ],
    "mixed-versions": [
        Bug(
            "a switch starts unchecked",
            Replica.verify_snapshots,
            "if self.ready else",
            "if False else",
        ),
        Bug("a failed switch is not reported", Replica.describe_fault, "fault is None", "True"),
        Bug("the versions hide a mix", ShardSet.with_reloaded_shards, "(other or shard)", "shard"),
    ],
    "resharded-history": [
        Bug(
            "a rollback ignores that its checkpoint cannot be resharded",
            rollback._use_checkpoint_layout.__wrapped__,
            "if target.aligned or",
            "if True or",
        )
    ],
    "resharded-hold": [
        Bug(
            "a replica that must change its shard count ignores the held checkpoint",
            LeaderReplication.set_routing_table,
            "if publishing or",
            "if publishing or not self._replica.has_shard_count(routing_table.shard_count) or",
        )
    ],
}
PLANTED = {name: [bug] for name, bug in BUGS.items()} | REVERTED
# The commit's own check would hide the shard's bug.
PLANTED["commit"].append(
    Bug(
        "a commit does not open its new files",
        StoreWriter.commit,
        "_added_files(self._committed, chains)",
        "[]",
    )
)


@contextmanager
def planted_bug(name: str) -> Iterator[None]:
    """Run the product with one of PLANTED."""
    with pytest.MonkeyPatch.context() as patch:
        for bug in PLANTED[name]:
            source = textwrap.dedent(inspect.getsource(bug.function))
            source = source[source.index("def ") :]  # without decorators
            assert source.count(bug.right) == 1, f"the code has changed: update the bug {name!r}"
            edited = f"from __future__ import annotations\n{source.replace(bug.right, bug.wrong)}"
            defined: dict[str, Any] = {}
            exec(compile(edited, f"<bug {name}>", "exec"), {}, defined)  # noqa: S102
            patch.setattr(bug.function, "__code__", defined[bug.function.__name__].__code__)
        yield
