"""The specification of an embedding table: its row shape, slots and limits."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from trilith.base.errors import SpecError
from trilith.ps.admission import AdmitAll
from trilith.ps.merge_rules import EntryRule, MergeRule
from trilith.ps.optimizers.initializers import Initializer

if TYPE_CHECKING:
    from trilith.ps.admission import Admission
    from trilith.ps.optimizers import Optimizer

# The number format in which replicas keep a table's weights (serving.replica.encoding).
ServedAs = Literal["float32", "float16", "int8", "q2.13"]

# Row numbers are 32 bits wide.
MAX_CAPACITY_ROWS = (1 << 32) - 1
_MAX_POLICIES = 256  # numbered by a uint8
_MAX_WIDTH = 4096
# last_seen_s is an unsigned 32-bit number of seconds.
_MAX_TTL_S = (1 << 32) - 1


@dataclass(frozen=True, slots=True)
class SlotPolicy:
    """The expiry, admission and learning rate settings of one feature (slot) in an embedding table.

    ttl_s: An ID that is not seen for this many seconds of event time loses its row. None disables expiry.
    learning_rate: Overrides the optimizer's learning rate. 0 freezes the rows, and needs ttl_s=None.
    """

    slot: int
    ttl_s: int | None = None
    admission: Admission = field(default_factory=AdmitAll)
    learning_rate: float | None = None

    def __post_init__(self) -> None:
        if not 0 <= self.slot < 1 << 16:
            raise SpecError(f"slot {self.slot} is out of range; slots are 0 to 65,535")
        if self.ttl_s is not None and not 1 <= self.ttl_s <= _MAX_TTL_S:
            raise SpecError(
                f"slot {self.slot}: ttl_s is {self.ttl_s}; set it to 1 or more, or leave it out to keep "
                "rows forever"
            )


@dataclass(frozen=True, slots=True)
class TableSpec:
    """The configuration of a table with `width` 32-bit values per row, shared by the given feature slots.

    rule: An embedding table's optimizer, or a state table's merge rule.
    is_served: Whether replicas hold it.
    capacity_rows: The maximum number of rows, by default as many as memory allows.
    on_full: At capacity, "error" rejects the push. With "evict", the table takes the rows of any push or checkpoint,
        and its shard frees the least valuable ones after each push (ps.table.budget).
    catalog_slot: A slot whose rows are evicted last, because training does not restore what they stand for.
    remembered_fids, admission_window_s: The size and time window of the filter that admits new IDs.
    served_as: The number format on replicas. Shards always keep float32.
    serves_evidence: Whether replicas also keep each row's uncertainty estimate (serving.replica.evidence).
    """

    name: str
    width: int
    rule: Optimizer | MergeRule
    initializer: Initializer = field(default_factory=Initializer)
    slots: tuple[SlotPolicy, ...] = ()
    capacity_rows: int | None = None
    on_full: Literal["error", "evict"] = "error"
    remembered_fids: int | None = None
    admission_window_s: int | None = None
    served_as: ServedAs = "float32"
    serves_evidence: bool = False
    is_served: bool = True
    catalog_slot: int | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.width <= _MAX_WIDTH:
            raise SpecError(
                f"table {self.name!r}: width is {self.width}; set it between 1 and {_MAX_WIDTH:,}"
            )
        if self.capacity_rows is not None and not 1 <= self.capacity_rows <= MAX_CAPACITY_ROWS:
            raise SpecError(
                f"table {self.name!r}: capacity_rows is {self.capacity_rows}; set it between 1 and "
                f"{MAX_CAPACITY_ROWS:,}, or leave it out"
            )

        numbers = [policy.slot for policy in self.slots]
        if len(set(numbers)) != len(numbers):
            raise SpecError(f"table {self.name!r}: a slot is listed twice in {numbers}")
        # One policy number is reserved for the default settings.
        if len({(p.ttl_s, p.learning_rate) for p in self.slots}) >= _MAX_POLICIES:
            raise SpecError(
                f"table {self.name!r} has more than {_MAX_POLICIES - 1} different ttl_s and "
                "learning_rate settings; use the same settings for several slots"
            )

    def __setstate__(self, values: list[Any]) -> None:
        # Pickles of earlier releases lack the last fields.
        TableSpec.__init__(self, *values)

    @property
    def strict_capacity_rows(self) -> int | None:
        """The number of rows that the table cannot exceed even during a push or a restore, if it has one."""
        return self.capacity_rows if self.on_full == "error" else None

    @property
    def update_width(self) -> int:
        """The width of a pushed update: that of an entry if the rule is an EntryRule, and otherwise of a row."""
        return self.rule.entry_width if isinstance(self.rule, EntryRule) else self.width

    @property
    def is_state_table(self) -> bool:
        """Whether this is a state table, whose rows are updated by a merge rule rather than by an optimizer."""
        return isinstance(self.rule, MergeRule)

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer. Raises SpecError for a state table."""
        if isinstance(self.rule, MergeRule):
            raise SpecError(f"table {self.name!r} is a state table and has no optimizer")
        return self.rule

    @property
    def update_rule_id(self) -> str:
        """The string that identifies the optimizer or merge rule in a checkpoint store."""
        return self.rule.stored_as if isinstance(self.rule, MergeRule) else self.rule.name

    @property
    def state_width(self) -> int:
        """The number of floats of optimizer state per row."""
        return 0 if self.is_state_table else self.optimizer.state_width(self.width)

    @property
    def has_ttl(self) -> bool:
        """Whether any slot has a time to live."""
        return any(policy.ttl_s is not None for policy in self.slots)
