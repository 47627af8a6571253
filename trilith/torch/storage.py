"""The table behind an embedding module, with its clock, string IDs and saved state.

The table's admission *filter* counts the IDs that have not reached `min_count` yet. It is saved as a byte array with
one row per line of the filter: the line's number, followed by its counters.
"""

from __future__ import annotations

import json
import warnings
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError, TableFullError
from trilith.ps.admission import AdmitAfter
from trilith.ps.block.block import FilterDelta, TableDelta
from trilith.ps.optimizers import Sgd, optimizer_from_mapping
from trilith.ps.optimizers.initial_state import initial_state
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.table import SlotPolicy, Table, TableSpec
from trilith.torch import hinted
from trilith.torch.ids import common_id_type
from trilith.torch.optimizers import optimizer_settings

if TYPE_CHECKING:
    from collections.abc import Mapping

    import numpy.typing as npt

    from trilith.base.arrays import F32, U64
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.ids import Ids, IdType

# The arrays of a saved state. Unsigned integers are saved as signed ones, which every file format supports.
STATE_KEYS = ("ids", "weights", "optimizer_state", "last_seen", "strings", "filter", "metadata")

# The table stores times as uint32.
_LAST_SECOND = (1 << 32) - 1
# The table lists the keys that it frees. This often, that list is emptied, and the strings of those keys are dropped.
_STEPS_BETWEEN_CLEANUPS = 64
# The rows that a step scans for expiry, per ID in the step. Above 1, freeing outpaces insertion.
_SCANNED_PER_ID = 4
_LINE_NUMBER_BYTES = 4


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


class Storage:
    """The embeddings of one module. The table's clock counts steps, or seconds if `ttl_s` is set.

    optimizer: The optimizer that the module names, or None.
    lr: Its fixed learning rate, or None.
    steps: The number of steps since the optimizer state was created.
    """

    first_lr: float | None = None  # the first fixed learning rate
    # Whether anything but a step may have changed the table since it was last known to equal those of the other ranks.
    was_edited = True

    def __init__(
        self, settings: Settings, optimizer: Optimizer | None, id_type: IdType | None
    ) -> None:
        self.settings = settings
        self.optimizer = optimizer
        self.lr: float | None = None
        self.id_type = id_type
        self.table = settings.new_table(optimizer or Sgd())
        self.steps = 0
        self._has_time = False
        # If the IDs are strings, this has the string of every key that has a row.
        self._strings: dict[int, str] = {}

    def __len__(self) -> int:
        # The table's clock never moves backward, so the time 0 stands for its current time.
        return len(self.table) - self.table.count_expired(now_s=0)

    @property
    def time_s(self) -> int | None:
        """The latest time from set_time(), or None if there is none."""
        has_time = self._has_time and self.settings.ttl_s is not None
        return self.table.clock_s if has_time else None

    def set_time(self, now_s: float) -> None:
        if self.settings.ttl_s is None:
            raise ValueError("set_time() is only for embeddings that were created with ttl_s")
        if not 0 <= now_s <= _LAST_SECOND:
            raise ValueError(f"the time is {now_s}; pass seconds between 0 and {_LAST_SECOND:,}")
        self.table.advance_clock(int(now_s))
        self._has_time = True

    def check_capacity(self, keys: U64) -> None:
        """Raise an error unless rows can be written for these keys now."""
        if self.settings.ttl_s is not None and not self._has_time:
            raise RuntimeError(
                "this embedding has ttl_s but no time; call set_time(seconds) before each batch, or "
                "use ttl_steps"
            )
        try:
            self.table.check_capacity(keys)
        except TableFullError as error:
            advice = "raise capacity_rows or min_count, or set a shorter ttl_steps or ttl_s"
            error.args = (f"the embedding is full at {error.capacity_rows:,} IDs; {advice}",)
            raise

    def step(
        self,
        strings: dict[int, str],
        total: hinted.GradientTotal,
        optimizer: Optimizer,
        l2: float,
        shrink: float,
    ) -> None:
        """Apply one optimizer step, then free some expired rows. Call check_capacity() first.

        strings: The string IDs of the step, by key, or nothing for integer IDs.
        l2, shrink: The weight decay that is added to the gradient, and that is applied after the step.
        """
        if optimizer.kind != self.table.spec.optimizer.kind:
            self._reset_optimizer(optimizer)
        elif optimizer != self.table.spec.optimizer:
            self.table.set_optimizer(optimizer)

        table = self.table
        keys = total.keys
        created_rows = hinted.push_with_decay(table, total, l2, shrink)
        if created_rows and strings:
            self._strings.update((key, strings[key]) for key in keys[table.contains(keys)].tolist())
        self.steps += 1

        counts_steps = self.settings.ttl_s is None
        now = table.clock_s + 1 if counts_steps else table.clock_s
        table.expire(now_s=now, budget_rows=_SCANNED_PER_ID * keys.size)

        if self.steps % _STEPS_BETWEEN_CLEANUPS == 0:
            removed = table.drain_removals()
            if self._strings:
                # A freed key may have got a new row since.
                for key in removed[~table.contains(removed)].tolist():
                    self._strings.pop(key, None)

    def assign(self, ids: Ids, weights: F32) -> None:
        """Write the weights of some IDs, and reset their optimizer state."""
        id_type = common_id_type(self.id_type, ids.id_type)
        self.check_capacity(ids.keys)
        seen = np.full(ids.keys.size, self.table.clock_s, np.uint32)
        self.table.upsert(
            ids.keys, weights, initial_state(self.table.spec.optimizer, weights), seen
        )
        self._strings.update(ids.strings)
        self.id_type = id_type
        self.was_edited = True

    def interpolate_toward(self, source: Storage, weight: float) -> None:
        """Interpolate by ID like Tensor.lerp_(). Adopt the source's IDs and expiry, but no optimizer state."""
        if replace(source.settings, seed=self.settings.seed) != self.settings:
            raise SpecError("to average or copy two embeddings, create them with the same options")
        self.id_type = common_id_type(self.id_type, source.id_type)
        self.was_edited = True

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
        table.drain_removals()
        live = table.contains(keys) | source.table.contains(keys)
        table.upsert(keys[live], weights[live], state[live], seen[live])
        if strings := self._strings | source._strings:
            self._strings = {key: strings[key] for key in keys.tolist()}

    def export(self) -> tuple[npt.NDArray[Any], F32]:
        """Return all unexpired IDs in ascending order, and their weights."""
        rows = self.table.export()
        ids: npt.NDArray[Any] = rows.fids
        if self.id_type == "string":
            ids = np.array([self._strings[key] for key in ids.tolist()], dtype=object)
        elif self.id_type != "uint64":
            ids = ids.view(np.int64)
        order = np.argsort(ids)
        return ids[order], rows.weights[order]

    def state(self) -> dict[str, npt.NDArray[Any]]:
        """Return a copy of the state as the arrays STATE_KEYS. Equal states give equal arrays."""
        rows = self.table.export()
        counts = self.table.admission.export()
        order = np.argsort(rows.fids)
        keys = rows.fids[order]

        metadata: dict[str, Any] = {
            "settings": asdict(self.settings),
            "optimizer": optimizer_settings(self.table.spec.optimizer),
            "lr": self.lr,
            "first_lr": self.first_lr,
            "id_type": self.id_type,
            "steps": self.steps,
            "clock": self.table.clock_s,
            "has_time": self._has_time,
            "filter": None,
        }

        lines = np.empty((0, 0), np.uint8)
        if counts is not None:
            numbers = counts.lines.view(np.uint8).reshape(-1, _LINE_NUMBER_BYTES)
            lines = np.hstack([numbers, counts.cells])
            scalars = ("wide", "total_lines", "period", "keys", "period_start_s", "now_s")
            metadata["filter"] = {name: getattr(counts, name) for name in scalars}

        strings = [self._strings[key] for key in keys.tolist()] if self._strings else []
        return {
            "ids": keys.view(np.int64),
            "weights": rows.weights[order],
            "optimizer_state": rows.state[order],
            "last_seen": rows.last_seen_s[order].astype(np.int64),
            "strings": _encode_json(strings),
            "filter": lines,
            "metadata": _encode_json(metadata),
        }

    def load(self, state: Mapping[str, npt.NDArray[Any]]) -> None:
        """Replace the state. Raises PsError, TypeError or ValueError, and then changes nothing."""
        metadata = _decode_json(state["metadata"])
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
        table.reserve_rows(keys.size)
        table.upsert(
            keys,
            state["weights"].astype(np.float32, copy=False),
            state["optimizer_state"].astype(np.float32, copy=False),
            state["last_seen"].astype(np.uint32),
        )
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
        strings = {}
        if metadata["id_type"] == "string":
            strings = dict(zip(keys.tolist(), _decode_json(state["strings"]), strict=True))

        self.settings = settings
        self.table = table
        self._strings = strings
        self.id_type = metadata["id_type"]
        self.steps = metadata["steps"]
        self._has_time = metadata["has_time"]
        self.was_edited = True

        is_same_optimizer = (
            self.optimizer is None or self.optimizer.name == table.spec.update_rule_id
        )
        saved_lr = metadata["lr"]
        if is_same_optimizer:
            self._resume_schedule(saved_lr, metadata.get("first_lr"))

    def _resume_schedule(self, saved_lr: float | None, saved_first_lr: float | None) -> None:
        """Adopt a checkpoint's fixed learning rate if it is the progress of this module's own schedule.

        A saved rate that differs from the saved first rate shows a schedule. It is the same schedule if this module
        began at that first rate too. Old checkpoints lack the first rate, so their rate is adopted with a warning.
        """
        if self.lr is None or saved_lr in (None, self.lr, saved_first_lr):
            return
        if saved_first_lr is None:
            warnings.warn(f"the checkpoint sets the embedding's lr to {saved_lr}", stacklevel=3)
            self.lr = saved_lr
        elif saved_first_lr == self.first_lr:
            self.lr = saved_lr

    def _reset_optimizer(self, optimizer: Optimizer) -> None:
        """Move the weights to a table with the initial state of another kind of optimizer."""
        rows = self.table.export()
        counts = self.table.admission.export()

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
            self._strings = {key: self._strings[key] for key in rows.fids.tolist()}
        self.table = table
        self.steps = 0


def _encode_json(value: object) -> npt.NDArray[np.uint8]:
    text = json.dumps(value, ensure_ascii=False)
    return np.frombuffer(text.encode("utf-8", "surrogatepass"), np.uint8).copy()


def _decode_json(array: npt.NDArray[np.uint8]) -> Any:
    return json.loads(array.tobytes().decode("utf-8", "surrogatepass"))
