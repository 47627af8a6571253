"""The description of a model's features, tables and dense variables that each checkpoint stores."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.ps.dense.spec import Parts
    from trilith.ps.features import Features
    from trilith.ps.labels import LabelTarget
    from trilith.ps.optimizers.initializers import Initializer
    from trilith.ps.shard.shard import ShardSpec
    from trilith.ps.table.spec import SlotPolicy, TableSpec


# A slot's settings are stored as text, from which its TTL is parsed.
_TTL = re.compile(r"\bkept (\d+) s\b")


@dataclass(frozen=True, slots=True)
class TableDescription:
    """A table's description in a checkpoint. `optimizer` names its optimizer or state merge rule.

    `initializer` holds the initializer's settings as text, and `slots` holds each feature's settings as text.
    """

    width: int
    state_width: int
    optimizer: str
    initializer: str
    slots: Mapping[int, str]


def row_bytes(width: int, state_width: int) -> int:
    """Return the stored size of a row: its ID, its time and its floats."""
    return 8 + 4 + 4 * (width + state_width)


@dataclass(frozen=True, slots=True)
class DenseDescription:
    """The stored description of a dense variable. state_size is in floats. See DenseSpec for `parts`.

    sliced: Whether the variable is split across shards (ps.dense.slices).
    """

    shape: tuple[int, ...]
    state_size: int
    optimizer: str
    parts: tuple[Parts | None, ...] = ()
    sliced: bool = False

    @property
    def size_bytes(self) -> int:
        """The stored size of the weights and their optimizer state."""
        return 4 * (math.prod(self.shape) + self.state_size)


@dataclass(frozen=True, slots=True)
class ModelDescription:
    """The stored description of a model, which decides whether a job can use a checkpoint.

    seed: Determines the initial values of fids without a row.
    features: The model's features in order, then removed ones. None in stores that predate this field.
    recipe: The model recipe (job.model_recipe) as JSON. None in stores that predate this field.
    trace: The operations of a PyTorch module. revision: The number of edits to its code that moved weights.
    definition: The job keys and code that define the model (job.recipe.provenance). Empty in stores
        that predate this field.
    labels: The names of the predicted labels, in output order. None if they are unknown.
    label_targets: The quantity that each of those labels predicts. Empty if only their names are known.
    old_tables, old_dense: The parts that were migrated on reading, as the checkpoint's files still hold them.
        The reset filter converts their rows and values.
    plan_change: Compares a stored module with this one. Only a job's own description has it.
    """

    seed: int
    tables: Mapping[str, TableDescription]
    dense: Mapping[str, DenseDescription]
    features: Features | None = None
    recipe: str | None = None
    trace: bytes = field(default=b"", repr=False)
    revision: int = 0
    definition: bytes = field(default=b"", repr=False)
    labels: tuple[str, ...] | None = None
    label_targets: tuple[LabelTarget, ...] = ()
    old_tables: Mapping[str, TableDescription] = field(default_factory=dict)
    old_dense: Mapping[str, DenseDescription] = field(default_factory=dict)
    plan_change: Callable[..., Any] | None = field(default=None, compare=False, repr=False)

    def __getstate__(self) -> list[Any]:
        # This omits only `plan_change`, the last field, so the values match the arguments of __init__().
        return [getattr(self, member.name) for member in fields(self) if member.compare]

    def __setstate__(self, state: Sequence[Any]) -> None:
        ModelDescription.__init__(self, *state)  # the pickles of earlier releases have fewer fields

    @property
    def has_several_labels(self) -> bool:
        return self.labels is not None and len(self.labels) > 1

    @property
    def targets_by_label(self) -> dict[str, LabelTarget]:
        return dict(zip(self.labels or (), self.label_targets, strict=False))

    @property
    def state_tables(self) -> set[str]:
        """The names of the tables that hold state, such as statistics, rather than embeddings."""
        embeddings = {feature.table for feature in self.features or ()}
        return {name for name in self.tables if name.startswith("@") and name not in embeddings}


def describe_model(specs: Sequence[ShardSpec]) -> ModelDescription:
    """Describe the model that these shards form. Raises SpecError if their tables or seeds differ."""
    # Imported here, so that ps-admin can read a manifest without loading numpy.
    from trilith.ps.dense.slices import is_sliced

    if not specs:
        raise SpecError("cannot describe a model without shards; pass at least one")
    for spec in specs[1:]:
        if (spec.seed, spec.tables) != (specs[0].seed, specs[0].tables):
            raise SpecError(
                f"shard {spec.shard} has different tables or a different seed than shard "
                f"{specs[0].shard}; build all shards from one job"
            )

    return ModelDescription(
        seed=specs[0].seed,
        tables={table.name: _describe_table(table) for table in specs[0].tables},
        dense={
            variable.name: DenseDescription(
                shape=tuple(variable.shape),
                state_size=variable.optimizer.state_width(variable.size),
                optimizer=variable.optimizer.name,
                parts=variable.parts,
                sliced=is_sliced(variable.size, variable.optimizer),
            )
            for spec in specs
            for variable in spec.dense
        },
        features=specs[0].features,
        recipe=specs[0].recipe,
        trace=specs[0].trace,
        revision=specs[0].revision,
        definition=specs[0].definition,
        labels=specs[0].labels,
        label_targets=specs[0].label_targets,
        plan_change=specs[0].plan_change,
    )


def parse_slot_ttl(settings: str) -> int | None:
    """Parse the TTL in seconds from a slot's stored settings. Return None if rows never expire."""
    match = _TTL.search(settings)
    return None if match is None else int(match[1])


def _describe_table(table: TableSpec) -> TableDescription:
    return TableDescription(
        width=table.width,
        state_width=table.state_width,
        optimizer=table.update_rule_id,
        initializer=_describe_initializer(table.initializer),
        slots={policy.slot: _describe_slot(policy) for policy in table.slots},
    )


def _describe_initializer(initializer: Initializer) -> str:
    if initializer.kind == "zeros":
        return "zeros"
    words = f"{initializer.kind} {initializer.scale!r}"
    if initializer.leading_zeros:
        words += f", first {initializer.leading_zeros} at 0"
    return words


def _describe_slot(policy: SlotPolicy) -> str:
    # Imported lazily, because loading its kernels is too slow for offline commands.
    from trilith.ps.admission import AdmitAfter, AdmitWithProbability

    words = ["kept for ever" if policy.ttl_s is None else f"kept {policy.ttl_s} s"]
    match policy.admission:
        case AdmitAfter(occurrences) if occurrences > 1:
            words.append(f"admitted after {occurrences} occurrences")
        case AdmitWithProbability(probability) if probability < 1:
            words.append(f"admitted with probability {probability!r}")
        case _:
            words.append("all admitted")
    if policy.learning_rate is not None:
        words.append(f"learning rate {policy.learning_rate!r}")
    return ", ".join(words)
