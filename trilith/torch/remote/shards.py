"""Train embeddings on the shards of a job of tables alone."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError
from trilith.model.batch import IdTexts
from trilith.model.columns.canonical import canonical_text
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK
from trilith.ps.messages import RowGradients
from trilith.tables.session import TableSession
from trilith.torch.event_clock import LAST_SECOND, EventClock
from trilith.torch.hinted import add_gradient_totals
from trilith.torch.optimizers import build_optimizer, optimizer_settings
from trilith.torch.remote.shard_storage import ShardStorage
from trilith.torch.remote.shared_session import SharedSession
from trilith.torch.remote.tables import RemoteFeature, RemoteTables

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from trilith.base.arrays import F32, U64
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import Token
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.base_storage import BaseStorage, OptimizerOption, Step
    from trilith.torch.collectives import Ranks
    from trilith.torch.ids import Ids


def connect(
    target: str | Path,
    *,
    token: Token | None = None,
    tls: Tls | None = None,
    continue_training: bool = False,
    take_over: bool = False,
    read_only: bool = False,
    timeout_s: float = 600.0,
) -> RemoteTables:
    """Connect to the shards of a running job of tables alone. Call this once in each rank's process.

    The result maps the name of each feature to the `table` of an `Embedding` or `EmbeddingBag`. Close it, or use it
    as a context manager.

    Args:
        target: The job's store, or host:port of its admin service.
        token: A token or token file for the admin service.
        tls: TLS settings, or None for plaintext.
        continue_training: Train tables that an earlier loop has trained, without loading its checkpoint.
        take_over: Let `load_state_dict()` roll back the tables of another loop that is still running.
        read_only: Reject steps and rollbacks, as an evaluation script should.
        timeout_s: The longest wait for the job, such as during a failover or a reshard.
    """
    session = TableSession(target, token=token, tls=tls, read_only=read_only, timeout_s=timeout_s)
    shared = SharedSession(session, continue_training=continue_training, take_over=take_over)
    tables = ShardTables(str(target), session, shared)
    if continue_training:
        # A checkpoint would supply this time. Without it, one wrong time in the first batch could expire every row.
        tables.clock.trained_s = session.opening_time_s
    return tables


class ShardTables(RemoteTables):
    """A job's tables on its shards. It joins the steps of all its modules into one push.

    clock: The event time, of which the shards have one for all tables.
    steps: The number of steps of each table through this connection.
    edits: The number of its other changes.
    """

    def __init__(self, target: str, session: TableSession, shared: SharedSession) -> None:
        features = session.features.values()
        super().__init__(
            (
                RemoteFeature(
                    info.name, info.slot, info.table, session.tables[info.table].dim, self
                )
                for info in features
            ),
            advice="add it to `features` in the job file",
        )
        self.target = target
        self.session = shared

        ttls = [feature.ttl_s for feature in features if feature.ttl_s]
        self.clock = EventClock(min(ttls, default=LAST_SECOND))
        self.steps: Counter[str] = Counter()
        self.edits = 0

        self._job_optimizers = {name: table.optimizer for name, table in session.tables.items()}
        self._expiring_tables = {feature.table for feature in features if feature.ttl_s}
        self._named_slots = [feature.slot for feature in features if feature.keeps_names]

    def close(self) -> None:
        """Disconnect. The modules of this connection can no longer be used."""
        self.session.close()

    def new_storage(self, feature: RemoteFeature, optimizer: OptimizerOption) -> ShardStorage:
        storage = ShardStorage(feature, self, has_ttl=feature.table in self._expiring_tables)
        if optimizer is not None:
            settings = self._complete_optimizer(feature.table, optimizer)
            storage.optimizer, storage.lr = build_optimizer(settings)
        return storage

    def _complete_optimizer(self, table: str, option: str | Mapping[str, Any]) -> dict[str, Any]:
        """Add the job's settings to a module's `optimizer`, except for the rate, which the loop's scheduler sets."""
        kind = build_optimizer(option)[0].name
        job_optimizer = self._job_optimizers[table]
        if kind != job_optimizer.name:
            raise SpecError(
                f"optimizer is {kind}, but the job's table {table!r} has {job_optimizer.name}; set "
                f"tables.{table}.optimizer.kind in the job file, or change the option"
            )

        settings = optimizer_settings(job_optimizer)
        settings.pop("learning_rate", None)
        return settings if isinstance(option, str) else {**settings, **option}

    def push(self, steps: Mapping[BaseStorage, Step]) -> None:
        """Apply the steps of several modules as one step of the job."""
        steps_by_table = defaultdict[str, list["Step"]](list)
        wrappers: list[Ranks | None] = []
        for storage, step in steps.items():
            assert isinstance(storage, ShardStorage)  # noqa: S101
            steps_by_table[storage.table_name].append(step)
            wrappers.append(storage.ranks)

        optimizers = {table: _common_optimizer(table, its) for table, its in steps_by_table.items()}
        batch_s = max(
            (step.time_s for step in steps.values() if step.time_s is not None), default=None
        )

        def send(session: TableSession) -> None:
            session.step(
                {table: _row_gradients(its) for table, its in steps_by_table.items()},
                optimizers=optimizers,
                time_s=self.time_at(batch_s),
                names=self._names([(step.total.keys, step.strings) for step in steps.values()]),
            )

        self.session.write(send, _common_ranks(wrappers))
        self._advance_clock(batch_s)
        self.steps.update(steps_by_table.keys())

    def assign(self, storage: ShardStorage, ids: Ids, weights: F32, batch_s: int | None) -> None:
        """Write some rows of a storage's table. Of a repeated ID, the last row counts."""
        fids, from_end = np.unique(ids.keys[::-1], return_index=True)

        def send(session: TableSession) -> None:
            session.assign(
                {storage.table_name: (fids, weights[::-1][from_end])},
                time_s=self.time_at(batch_s),
                names=self._names([(fids, ids.strings)]),
            )

        self.session.write(send, storage.ranks)
        self._advance_clock(batch_s)
        self.edits += 1

    def time_at(self, batch_s: int | None) -> int | None:
        """Return the shards' clock for a batch of this time, or None if the loop has set no time."""
        if batch_s is None and self.clock.trained_s is None:
            return None
        return self.clock.clock_at(None, batch_s)

    def _advance_clock(self, batch_s: int | None) -> None:
        if batch_s is not None:
            self.clock.advance(None, batch_s)

    def _names(self, parts: Sequence[tuple[U64, Mapping[int, str]]]) -> IdTexts | None:
        """Return the original IDs of the features with `keep_names`, given some feature IDs and their strings."""
        if not self._named_slots:
            return None

        names: dict[int, bytes] = {}
        for fids, strings in parts:
            is_named = np.isin(fids >> np.uint64(IDENTITY_BITS), self._named_slots)
            for fid in fids[is_named].tolist():
                # An ID without a string is a small integer, which is its own identity.
                text = canonical_text(strings[fid]) if fid in strings else str(fid & IDENTITY_MASK)
                names[fid] = text.encode()
        return IdTexts(np.array(list(names), np.uint64), np.array(list(names.values()), object))


def _common_optimizer(table: str, steps: Sequence[Step]) -> Optimizer:
    optimizer = steps[0].optimizer
    for step in steps:
        if step.optimizer != optimizer:
            raise SpecError(
                f"the embeddings of the job's table {table!r} have different optimizer settings in "
                f"one step, {optimizer} and {step.optimizer}; give them the same settings, or give "
                "their features separate tables in the job file"
            )
    return optimizer


def _common_ranks(wrappers: Sequence[Ranks | None]) -> Ranks | None:
    if len({None if ranks is None else ranks.group for ranks in wrappers}) > 1:
        raise SpecError(
            "one optimizer has embeddings of one job in different process groups; wrap them all in "
            "DistributedDataParallel with the same group"
        )
    return wrappers[0]


def _row_gradients(steps: Sequence[Step]) -> RowGradients:
    """Return the sum of some steps' gradients in new arrays, because the session keeps them and `grad` may be reused."""
    if len(steps) == 1:
        total = steps[0].total
        return RowGradients(total.keys, total.grads.copy(), total.counts)
    total = add_gradient_totals(*(step.total for step in steps))
    return RowGradients(total.keys, total.grads, total.counts)
