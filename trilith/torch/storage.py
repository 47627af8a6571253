"""The table behind an embedding module, with its clock, string IDs and saved state.

The table's admission *filter* counts the IDs that have not reached `min_count` yet. It is saved as a byte array with
one row per line of the filter: the line's number, followed by its counters. The columns of `optimizer_state` are those
of the table's own optimizer, followed by those of each spare state.
"""

from __future__ import annotations

import json
import warnings
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError, TableFullError
from trilith.migrations.embeddings import migrate_metadata
from trilith.ps.admission import AdmitAfter
from trilith.ps.block.block import FilterDelta, TableDelta
from trilith.ps.optimizers import Sgd, optimizer_from_mapping
from trilith.ps.optimizers.initial_state import initial_state
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec
from trilith.torch import hinted
from trilith.torch.base_storage import BaseStorage, Step, Version, select_strings
from trilith.torch.event_clock import EventClock
from trilith.torch.ids import common_id_type
from trilith.torch.optimizers import optimizer_settings
from trilith.torch.spare_state import SpareState
from trilith.torch.stand_ins import TrainingLookup

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    import numpy.typing as npt
    import torch

    from trilith.base.arrays import F32, U64, Bool
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.collectives import Ranks
    from trilith.torch.ids import Ids, IdType

# The arrays of a saved state. Unsigned integers are saved as signed ones, which every file format supports.
STATE_KEYS = ("ids", "weights", "optimizer_state", "last_seen", "strings", "filter", "metadata")
_FORMAT = 2

# The table lists the keys that it frees. This often, that list is emptied, and the strings of those keys are dropped.
_STEPS_BETWEEN_CLEANUPS = 64
# The rows that a step scans for expiry, per ID in the step. Above 1, freeing outpaces insertion.
_SCANNED_PER_ID = 4
_LINE_NUMBER_BYTES = 4
_MOST_DECAYED_ROWS = 100_000  # above this, weight decay dominates the time of a typical step


@dataclass(frozen=True, slots=True)
class Settings:
    """The arguments of an embedding module that define its table. See trilith.torch.Embedding."""

    embedding_dim: int
    init_std: float
    seed: int
    min_count: int
    filter_size: int
    ttl_steps: int | None
    ttl_s: int | None
    capacity_rows: int | None

    @property
    def ttl(self) -> int | None:
        """The time to live in the unit of the table's clock."""
        return self.ttl_steps or self.ttl_s

    @property
    def has_stand_ins(self) -> bool:
        """Whether an ID without a row reads as zeros that differ from its initial value."""
        return self.min_count > 1 and self.init_std != 0

    def new_spare_state(self, optimizer: Optimizer, steps: int) -> SpareState:
        unlimited = replace(self, min_count=1, ttl_steps=None, ttl_s=None, capacity_rows=None)
        return SpareState(unlimited.new_table(optimizer), steps)

    def new_table(self, optimizer: Optimizer) -> Table:
        spec = TableSpec(
            "embedding",
            self.embedding_dim,
            optimizer,
            Initializer("normal", self.init_std) if self.init_std else Initializer(),
            (SlotPolicy(0, self.ttl, AdmitAfter(self.min_count)),),  # all keys are in slot 0
            self.capacity_rows,
            remembered_fids=self.filter_size,
        )
        return Table(spec, seed=self.seed, one_feature=True)


class Storage(BaseStorage):
    """Embeddings in this process. The table's clock counts steps, or seconds if `ttl_s` is set.

    steps: The number of steps since the table's optimizer state was created.
    spares: The state of the other kinds of optimizer that have stepped the table, by kind.
    event_clock: The times from set_time(), or None without `ttl_s`.
    """

    place = "in this process"
    state_keys = STATE_KEYS
    incomplete_state_advice = (
        "The shapes of an embedding's tensors depend on its IDs, so do not select them by shape; take "
        "all of its keys from the checkpoint, or none"
    )

    # Whether anything but a step may have changed the table since it was last known to equal those of the other ranks.
    was_edited = True
    # These only tell versions apart, so they are not saved.
    _step_count = 0
    _edit_count = 0
    _has_reported_outdated = False

    def __init__(
        self, settings: Settings, optimizer: Optimizer | None, id_type: IdType | None
    ) -> None:
        self.settings = settings
        self.optimizer = optimizer
        self.lr = None
        self.id_type = id_type
        self.table = settings.new_table(optimizer or Sgd())
        self.steps = 0
        self.spares: dict[int, SpareState] = {}
        self.event_clock = None if settings.ttl_s is None else EventClock(settings.ttl_s)
        # The string IDs of the keys that have a row. Among fids, only the hashed ones have a string.
        self._strings: dict[int, str] = {}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if "event_clock" not in state:  # the pickle of an earlier release
            self.spares = {}
            self.event_clock = _restore_clock(self.settings, self.table, state["_has_time"])

    def __len__(self) -> int:
        # The table's clock never moves backward, so the time 0 stands for its current time.
        return len(self.table) - self.table.count_expired(now_s=0)

    @property
    def embedding_dim(self) -> int:
        return self.settings.embedding_dim

    @property
    def local_rows(self) -> int:
        return len(self.table)

    @property
    def last_step_clock(self) -> int:
        if self.event_clock is None:
            return self.table.clock_s - 1
        return self.event_clock.clock_at(self.table, None)

    def version_at(self, time_s: int | None) -> Version:
        if self.event_clock is None:
            return self._version(self.table.clock_s)
        return self._version(self.event_clock.clock_at(self.table, time_s))

    def _version(self, clock: int) -> Version:
        return Version(self._step_count, self._edit_count, clock)

    def has_rows(self, keys: U64, version: Version) -> Bool:
        return self.table.rows.contains(keys, version.clock)

    def _steps_of(self, kind: int) -> int:
        """Return the number of steps that a kind of optimizer has taken."""
        if kind == self.table.spec.optimizer.kind:
            return self.steps
        return self.spares[kind].steps if kind in self.spares else 0

    def set_time(self, now_s: float, *, is_training: bool) -> None:
        if self.event_clock is None:
            raise ValueError("set_time() is only for embeddings that were created with ttl_s")
        self.event_clock.set_time(now_s, is_training=is_training)
        if is_training:
            self.preview(self.event_clock.batch_s)

    def preview(self, time_s: int | None) -> None:
        if self.event_clock is not None:
            self.table.set_clock(self.event_clock.clock_at(self.table, time_s))

    def contains(self, ids: Ids) -> Bool:
        return self.table.contains(ids.keys)

    def read(self, ids: Ids) -> F32:
        if self.event_clock is not None:
            self.event_clock.forget_evaluation_time()
        return hinted.pull_with_hints(self.table, ids.keys)[0]

    def read_for_training(self, ids: Ids, kept: Bool | None) -> tuple[F32, TrainingLookup]:
        time_s = None
        if self.event_clock is not None:
            time_s = self.event_clock.batch_s
            self.preview(time_s)
        self.id_type = ids.id_type

        table = self.table
        weights, hints = hinted.pull_with_hints(table, ids.keys)
        ttl = self.settings.ttl
        expiries = None if ttl is None else hinted.read_last_seen(table, hints) + ttl
        version = self._version(table.clock_s)
        stand_ins = hints < 0 if self.settings.has_stand_ins else None
        return weights, TrainingLookup(ids, kept, hints, stand_ins, expiries, time_s, version)

    def prepare_step(
        self,
        total: hinted.GradientTotal,
        strings: dict[int, str],
        time_s: int | None,
        source: torch.optim.Optimizer,
        group: Mapping[str, Any],
    ) -> Step:
        total = self._check_step(total, time_s)

        decay = float(group.get("weight_decay") or 0.0)
        if decay and (self.optimizer or len(self.table) > _MOST_DECAYED_ROWS):
            effect = "is ignored because of optimizer=" if self.optimizer else "slows every step"
            warnings.warn(
                f"the weight decay of a trilith.torch embedding {effect}; put its parameters() in "
                "a parameter group with weight_decay=0",
                stacklevel=4,
            )

        optimizer = self._optimizer_at(self.steps + 1, source, group)
        if self.optimizer is not None:
            return Step(total, strings, time_s, optimizer)
        if optimizer.kind != self.table.spec.optimizer.kind:
            # Each kind of optimizer counts its own steps.
            optimizer = self._optimizer_at(self._steps_of(optimizer.kind) + 1, source, group)
        if group.get("decoupled_weight_decay"):
            shrink = self._learning_rate(group) * decay
            return Step(total, strings, time_s, optimizer, shrink=shrink)
        return Step(total, strings, time_s, optimizer, l2=decay)

    def _check_step(self, total: hinted.GradientTotal, time_s: int | None) -> hinted.GradientTotal:
        """Return the part of a gradient that a step at this time applies. Raises an error if the step cannot run."""
        if self.event_clock is not None:
            self.event_clock.check(self.table, time_s)
            self.preview(time_s)
            if self.event_clock.is_outdated(time_s):
                total = self._without_missing_rows(total)
        self._check_capacity(total.keys)
        return total

    def _without_missing_rows(self, total: hinted.GradientTotal) -> hinted.GradientTotal:
        """Leave the IDs without a row out of an outdated batch, because their new rows would expire at once."""
        has_row = self.table.contains(total.keys)
        if not (has_row.all() or self._has_reported_outdated):
            self._has_reported_outdated = True
            warnings.warn(
                "a batch is over ttl_s older than the latest time of a trilith.torch embedding, so its IDs "
                "without an embedding get none and do not train; to train on old data, as in several "
                "epochs, raise ttl_s or use ttl_steps, and otherwise check the times of set_time()",
                stacklevel=2,
            )
        return total.select(has_row)

    def step(self, step: Step) -> None:
        """Apply one optimizer step, then free some expired rows."""
        self._step_count += 1
        if self.event_clock is not None:
            self.event_clock.advance(self.table, step.time_s)
        spare = self._select_optimizer(step.optimizer)

        table = self.table
        keys = step.total.keys
        self._forget_missing_rows(keys)
        if step.time_s is None or step.time_s == table.clock_s:
            created_rows = self._push(step, spare)
        else:
            created_rows = self._push_at(step.time_s, step, spare)
        if created_rows and step.strings:
            self._strings.update(select_strings(step.strings, keys[table.contains(keys)]))

        now = table.clock_s + 1 if self.event_clock is None else table.clock_s
        table.expire(now_s=now, budget_rows=_SCANNED_PER_ID * keys.size)
        (spare or self).steps += 1

        all_steps = self.steps
        for other in self.spares.values():
            all_steps += other.steps
        if all_steps % _STEPS_BETWEEN_CLEANUPS == 0:
            removed = table.drain_removals()
            self._forget_missing_rows(removed)
            if self._strings:
                # A freed key may have got a new row since.
                for key in removed[~table.contains(removed)].tolist():
                    self._strings.pop(key, None)

    def _push(self, step: Step, spare: SpareState | None) -> int:
        push = hinted.push_with_hints if spare is None else spare.push
        return hinted.push_with_decay(self.table, step.total, step.l2, step.shrink, push)

    def _push_at(self, time_s: int, step: Step, spare: SpareState | None) -> int:
        """Apply a step whose rows count as seen at another time than that of the table's clock."""
        table = self.table
        _, hints = hinted.pull_with_hints(table, step.total.keys)
        last_seen = np.maximum(hinted.read_last_seen(table, hints), time_s)

        created_rows = self._push(step, spare)

        _, hints = hinted.pull_with_hints(table, step.total.keys)
        has_row = hints >= 0
        hinted.view_last_seen(table)[hints[has_row]] = last_seen[has_row]
        return created_rows

    def _check_capacity(self, keys: U64) -> None:
        try:
            self.table.check_capacity(keys)
        except TableFullError as error:
            advice = "raise capacity_rows or min_count, or set a shorter ttl_steps or ttl_s"
            error.args = (f"the embedding is full at {error.capacity_rows:,} IDs; {advice}",)
            raise

    def _forget_missing_rows(self, keys: U64) -> None:
        """Drop the spare state of those keys that have no row, so that a new row does not inherit it."""
        for spare in self.spares.values():
            spare.forget(keys[~self.table.contains(keys)])

    def _record_edit(self) -> None:
        self._edit_count += 1
        self.was_edited = True

    @contextmanager
    def _without_preview(self) -> Iterator[None]:
        clock = self.table.clock_s
        self.preview(None)
        try:
            yield
        finally:
            self.table.set_clock(clock)

    def assign(self, ids: Ids, weights: F32, *, is_training: bool) -> None:
        id_type = common_id_type(self.id_type, ids.id_type)
        clock = self.event_clock
        batch_s = None if clock is None else clock.batch_s
        is_first_time = clock is not None and clock.trained_s is None
        time_s = batch_s if is_training or is_first_time else None

        if clock is not None:
            clock.check(self.table, time_s)
        self.preview(time_s)
        self._check_capacity(ids.keys)
        if clock is not None:
            clock.advance(self.table, time_s)

        seen = np.full(ids.keys.size, max(self.table.clock_s, batch_s or 0), np.uint32)
        self.table.upsert(
            ids.keys, weights, initial_state(self.table.spec.optimizer, weights), seen
        )
        for spare in self.spares.values():
            spare.forget(ids.keys)
        self._strings.update(ids.strings)
        self.id_type = id_type
        self._record_edit()

    def interpolate_toward(self, source: Storage, weight: float) -> None:
        """Interpolate by ID like Tensor.lerp_(). Adopt the source's IDs and expiry, but no optimizer state."""
        if replace(source.settings, seed=self.settings.seed) != self.settings:
            raise SpecError("to average or copy two embeddings, create them with the same options")
        self.id_type = common_id_type(self.id_type, source.id_type)
        self._record_edit()

        self.preview(None)
        with source._without_preview():
            self._interpolate_rows(source, weight)
        if self.event_clock is not None and self.table.clock_s:
            self.event_clock.trained_s = self.table.clock_s

    def _interpolate_rows(self, source: Storage, weight: float) -> None:
        table = self.table
        rows = table.export()
        source_rows = source.table.export()
        # `key_indexes` has the index in `keys` of each of this table's rows, followed by those of the source's rows.
        keys, key_indexes = np.unique(
            np.concatenate([rows.fids, source_rows.fids]), return_inverse=True
        )
        weights = (1 - weight) * table.pull(keys) + weight * source.table.pull(keys)

        # A key keeps the optimizer state that it has in this table, and gets the later of its last-seen times.
        state = initial_state(table.spec.optimizer, weights)
        state[key_indexes[: rows.fids.size]] = rows.state
        seen = np.zeros(keys.size, np.uint32)
        np.maximum.at(
            seen, key_indexes, np.concatenate([rows.last_seen_s, source_rows.last_seen_s])
        )

        # Advance to the source's time. A key stays if it is then unexpired in either table.
        table.expire(now_s=source.table.clock_s, budget_rows=table.rows.used_rows)
        self._forget_missing_rows(table.drain_removals())
        live = table.contains(keys) | source.table.contains(keys)
        table.upsert(keys[live], weights[live], state[live], seen[live])
        if strings := self._strings | source._strings:
            self._strings = select_strings(strings, keys)

    def export(self) -> tuple[npt.NDArray[Any], F32]:
        """Return all unexpired IDs in ascending order, and their weights."""
        rows = self.table.export()
        ids: npt.NDArray[Any] = rows.fids
        if self.id_type == "string":
            ids = np.array(self.names(ids), dtype=object)
        elif self.id_type not in ("uint64", "fid"):
            ids = ids.view(np.int64)
        order = np.argsort(ids)
        return ids[order], rows.weights[order]

    def names(self, keys: U64) -> list[str | None]:
        """Return the string ID of each key that has a row, or None if it has no string."""
        return [self._strings.get(key) for key in keys.tolist()]

    def state(self) -> dict[str, npt.NDArray[Any]]:
        """Return a copy of the state as the arrays STATE_KEYS. Equal states give equal arrays."""
        with self._without_preview():
            rows = self.table.export()
        counts = self.table.admission.export()
        order = np.argsort(rows.fids)
        keys = rows.fids[order]
        weights = rows.weights[order]

        optimizer_state = rows.state[order]
        for spare in self.spares.values():
            optimizer_state = np.hstack([optimizer_state, spare.read(keys, weights)])

        clock = self.event_clock
        metadata: dict[str, Any] = {
            "format": _FORMAT,
            "settings": asdict(self.settings),
            "optimizer": optimizer_settings(self.table.spec.optimizer),
            "lr": self.lr,
            "first_lr": self.first_lr,
            "id_type": self.id_type,
            "steps": self.steps,
            "spares": self._describe_spares(),
            "clock": self.version_at(None).clock,
            "has_time": clock is not None and clock.trained_s is not None,
            "earliest_time": None if clock is None else clock.earliest_s,
            "is_gap_pending": clock is not None and clock.is_gap_pending,
            "filter": None,
        }

        lines = np.empty((0, 0), np.uint8)
        if counts is not None:
            numbers = counts.lines.view(np.uint8).reshape(-1, _LINE_NUMBER_BYTES)
            lines = np.hstack([numbers, counts.cells])
            scalars = ("wide", "total_lines", "period", "keys", "period_start_s", "now_s")
            metadata["filter"] = {name: getattr(counts, name) for name in scalars}

        strings = self.names(keys) if self._strings else []
        return {
            "ids": keys.view(np.int64),
            "weights": weights,
            "optimizer_state": optimizer_state,
            "last_seen": rows.last_seen_s[order].astype(np.int64),
            "strings": _encode_json(strings),
            "filter": lines,
            "metadata": _encode_json(metadata),
        }

    def options(self) -> dict[str, Any]:
        options = asdict(self.settings)
        del options["seed"], options["init_std"]
        options |= {"optimizer": self.optimizer, "the order of the features": self.slots}
        return {"place": self.place, **options}

    def copy_from_first_rank(self, ranks: Ranks) -> None:
        state = ranks.broadcast(self.state() if ranks.is_first else {})
        if not ranks.is_first:
            # replicate() copies the tables in the first forward pass, whose time may be set already.
            batch_s = None if self.event_clock is None else self.event_clock.batch_s
            self.load(state)
            if self.event_clock is not None:
                self.event_clock.batch_s = batch_s
        # load() may keep this rank's own learning rate.
        self.lr, self.first_lr = ranks.gather((self.lr, self.first_lr))[0]
        self.was_edited = False

    def describe_steps(self) -> dict[str, Any]:
        return {
            "steps": self.steps,
            **optimizer_settings(self.table.spec.optimizer),
            "the list of other optimizers": self._describe_spares(),
        }

    def _describe_spares(self) -> list[dict[str, Any]]:
        """Return the optimizer settings and the number of steps of each spare state."""
        return [
            {"optimizer": optimizer_settings(spare.table.spec.optimizer), "steps": spare.steps}
            for spare in self.spares.values()
        ]

    def load(self, state: Mapping[str, npt.NDArray[Any]]) -> None:
        metadata = migrate_metadata(_decode_json(state["metadata"]))
        saved = Settings(**metadata["settings"])
        if saved.embedding_dim != self.settings.embedding_dim:
            raise SpecError(
                f"embedding_dim is {saved.embedding_dim} in the checkpoint, but "
                f"{self.settings.embedding_dim} in the model"
            )
        same_clock = (saved.ttl_s is None) == (self.settings.ttl_s is None)
        if self.settings.ttl and not same_clock:
            raise SpecError("set ttl_s in the model if and only if it was set in the checkpoint")

        settings = replace(self.settings, seed=saved.seed, init_std=saved.init_std)
        table = settings.new_table(optimizer_from_mapping(metadata["optimizer"]))
        if state["ids"].dtype != np.int64:
            raise TypeError(f"the saved IDs must be int64, not {state['ids'].dtype}")
        keys = state["ids"].view(np.uint64)
        weights = state["weights"].astype(np.float32, copy=False)

        spares = [
            settings.new_spare_state(optimizer_from_mapping(spare["optimizer"]), spare["steps"])
            for spare in metadata["spares"]
        ]
        widths = [table.spec.state_width, *(spare.table.spec.state_width for spare in spares)]
        optimizer_state = state["optimizer_state"].astype(np.float32, copy=False)
        own_state, *spare_states = np.hsplit(optimizer_state, np.cumsum(widths)[:-1])
        for spare, spare_state in zip(spares, spare_states, strict=True):
            spare.write(keys, weights, spare_state)

        table.reserve_rows(keys.size)
        table.upsert(keys, weights, own_state, state["last_seen"].astype(np.uint32))
        table.set_clock(metadata["clock"] if same_clock else 0)

        if metadata["filter"] is not None:
            numbers, cells = np.hsplit(state["filter"], [_LINE_NUMBER_BYTES])
            lines = numbers.copy().view(np.uint32).reshape(-1)
            counts = FilterDelta(**metadata["filter"], lines=lines, cells=cells)
            try:
                table.admission.apply(counts, replace=True)
            except SpecError:
                raise SpecError(
                    f"the checkpoint has min_count={saved.min_count} and filter_size="
                    f"{saved.filter_size}; create the embedding with the same values"
                ) from None
        names = _decode_json(state["strings"])
        strings = {}
        if names or metadata["id_type"] == "string":
            pairs = zip(keys.tolist(), names, strict=True)
            strings = {key: name for key, name in pairs if name is not None}

        self.settings = settings
        self.table = table
        self._strings = strings
        self.id_type = metadata["id_type"]
        self.steps = metadata["steps"]
        self.spares = {spare.table.spec.optimizer.kind: spare for spare in spares}
        self.event_clock = _restore_clock(settings, table, metadata["has_time"])
        if self.event_clock is not None:
            self.event_clock.earliest_s = metadata["earliest_time"]
            self.event_clock.is_gap_pending = metadata["is_gap_pending"]
        self._record_edit()

        is_same_optimizer = (
            self.optimizer is None or self.optimizer.name == table.spec.update_rule_id
        )
        saved_lr = metadata["lr"]
        if is_same_optimizer:
            self._resume_schedule(saved_lr, metadata["first_lr"])

    def _select_optimizer(self, optimizer: Optimizer) -> SpareState | None:
        """Prepare for a step of this optimizer. Return its spare state, or None if the table's rows have its state."""
        spare = self.spares.get(optimizer.kind)
        table = self.table if spare is None else spare.table
        if optimizer.kind != table.spec.optimizer.kind:
            self._switch_optimizer(optimizer)
        elif optimizer != table.spec.optimizer:
            table.set_optimizer(optimizer)
        return spare

    def _switch_optimizer(self, optimizer: Optimizer) -> None:
        """Move the weights to a table with the initial state of a new kind of optimizer."""
        rows = self.table.export()
        counts = self.table.admission.export()

        # The earlier optimizer may step again, unless the module names its own.
        if self.steps and self.optimizer is None:
            earlier = self.table.spec.optimizer
            spare = self.spares[earlier.kind] = self.settings.new_spare_state(earlier, self.steps)
            if rows.state.size:
                spare.write(rows.fids, rows.weights, rows.state)

        table = self.settings.new_table(optimizer)
        table.reserve_rows(rows.fids.size)
        state = initial_state(optimizer, rows.weights)
        table.load(
            TableDelta(rows.fids, rows.last_seen_s, rows.weights, state, rows.removed), fresh=True
        )
        table.set_clock(self.table.clock_s)
        if counts is not None:
            table.admission.apply(counts, replace=True)

        if self._strings:
            self._strings = select_strings(self._strings, rows.fids)
        self.table = table
        self.steps = 0


def require_local(storage: BaseStorage, operation: str) -> Storage:
    """Return the storage, or raise SpecError if an operation on the whole table cannot reach its rows."""
    if not isinstance(storage, Storage):
        raise SpecError(
            f"an embedding {storage.place} does not support {operation}, because the job holds the "
            "table; look up IDs, or use ps-admin for the whole table"
        )
    return storage


def is_marked(state: Mapping[str, npt.NDArray[Any]]) -> bool:
    """Return whether a state was saved with a row_mark() beside it, which the first format lacks."""
    return bool(_decode_json(state["metadata"]).get("format", 1) >= _FORMAT)


def row_mark(row_count: int) -> int:
    """Return the number that a state_dict() has in place of the handle, to tie it to the table's arrays.

    It is from 1 to 256, which every floating-point type of a model holds exactly. Only an empty table has 256.
    """
    return 1 + row_count % 255 if row_count else 256


def _restore_clock(settings: Settings, table: Table, has_time: bool) -> EventClock | None:
    if settings.ttl_s is None:
        return None
    # An average of tables that an earlier release has saved has a clock, although it was never given a time.
    return EventClock(settings.ttl_s, table.clock_s if has_time or table.clock_s else None)


def _encode_json(value: object) -> npt.NDArray[np.uint8]:
    text = json.dumps(value, ensure_ascii=False)
    return np.frombuffer(text.encode("utf-8", "surrogatepass"), np.uint8).copy()


def _decode_json(array: npt.NDArray[np.uint8]) -> Any:
    return json.loads(array.tobytes().decode("utf-8", "surrogatepass"))
