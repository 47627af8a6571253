"""The invariants of withdrawals and deletions: once acknowledged, neither is ever undone."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from tests.simulation.served import challenger_of
from tests.simulation.stream import TABLE, fids_of_group
from trilith.model.fids import IDENTITY_MASK
from trilith.ps.store.records.deletions import read_deletions
from trilith.ps.store.records.withdrawals import read_withdrawals
from trilith.ps.withdrawals import WithdrawalChange

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tests.simulation.cluster import Cluster
    from tests.simulation.scheduler import Process
    from trilith.cluster.admin.job_target import JobTarget
    from trilith.ps.store.manifest import ShardChain
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica_process import ReplicaProcess

    # The numbers of acknowledged withdrawals and deletions at some moment.
    Moment = tuple[int, int]

WITHDRAWN = "a withdrawal is never undone"
DELETED = "a deletion is never undone"


class Removals:
    """Requests withdrawals and deletions, and checks the store, the checkpoints and the replicas.

    A replica must obey those that were acknowledged before it started, or before a heartbeat that got a response.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._scheduler = cluster, cluster.scheduler
        self._items = 0
        self._withdrawn: list[int] = []
        self._deleted: list[int] = []
        self._purged: set[int] = set()
        self._uncertain: set[int] = set()
        self._programs: dict[Process, ReplicaProcess] = {}
        self._sent: dict[Process, Moment] = {}
        self._answered: dict[Process, Moment] = {}
        self._due: dict[Process, Moment] = {}

    def withdraw(self, target: JobTarget) -> None:
        """Withdraw two new items, and restore one of them."""
        self._items += 2
        items, change = (
            np.array([self._items, self._items + 1]),
            target._coordinator.change_withdrawals,
        )
        change([WithdrawalChange.withdraw(items)], wait=True)
        self._withdrawn.append(int(items[0]))
        change([WithdrawalChange.restore(items[1:])], wait=False)

    def forget(self, target: JobTarget, group: int) -> None:
        fid, *records = fids_of_group(group, self._cluster.stream.lengths)
        self._uncertain |= {fid, *records}
        if target.forget("group", [f"g{group}"]).is_complete:
            self._purged.add(fid)
        self._deleted.append(fid)

    def certain(self, counts: Mapping[int, float] | None) -> Mapping[int, float] | None:
        """Return counts without those that depend on the moment at which a deletion arrived."""
        return counts and {fid: n for fid, n in counts.items() if fid not in self._uncertain}

    def check_store(self) -> None:
        with self._scheduler.atomic():
            withdrawn = read_withdrawals(self._cluster.store).items
            deleted = read_deletions(self._cluster.store).ids.get("group", ())
        if any(item not in withdrawn for item in self._withdrawn):
            self._scheduler.fail(WITHDRAWN, "the store has lost a withdrawal")
        if any(fid & IDENTITY_MASK not in deleted for fid in self._deleted):
            self._scheduler.fail(DELETED, "the store has lost a deletion")

    def check_new_chain(self, chain: ShardChain, counts: Mapping[int, int]) -> None:
        """Only a copy of an older checkpoint may have a purged ID, and only if the ID will be purged again."""
        for fid in self._purged & counts.keys():
            pending = read_deletions(self._cluster.store).pending.get("group", ())
            if chain.blocks or fid & IDENTITY_MASK not in pending:
                self._scheduler.fail(DELETED, f"shard {chain.shard} saves a deleted ID")

    def on_heartbeat(self, _: object, program: ReplicaProcess) -> None:
        process = self._scheduler.current.process
        self._programs[process] = program
        now = self._sent[process] = len(self._withdrawn), len(self._deleted)
        self._due[process] = self._answered.setdefault(process, now)
        with self._scheduler.atomic():
            for replica in filter(None, (program.replica, challenger_of(program))):
                self.on_publish(None, replica)

    def on_instructions(self, *_: object) -> None:
        process = self._scheduler.current.process
        self._answered[process] = self._sent.get(process, (0, 0))

    def on_publish(self, _: object, replica: Replica, *__: object) -> None:
        process = self._scheduler.current.process
        if not replica.ready or process not in self._due:
            return
        withdrawals, deletions = self._due[process]
        items = np.array(self._withdrawn[:withdrawals], np.int64)
        if not self._programs[process].withdrawals.current.contains(items).all():
            self._scheduler.fail(WITHDRAWN, "a replica may recommend a withdrawn item")
        fids = np.array(self._deleted[:deletions], np.uint64)
        if deletions and replica.read({TABLE: fids}).rows[TABLE].any():
            self._scheduler.fail(DELETED, "a replica serves a deleted ID")
