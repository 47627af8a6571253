"""What a store says of a model: its features, tables and dense variables."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.dense import Parts
    from trilith.ps.features import Features
    from trilith.ps.initializers import Initializer
    from trilith.ps.shard import ShardSpec
    from trilith.ps.table.spec import SlotPolicy, TableSpec


# A slot's settings are kept in words; its time to live is read from them.
_TTL = re.compile(r"\bkept (\d+) s\b")


@dataclass(frozen=True, slots=True)
class TableDescription:
    """The meaning of a table's rows. optimizer: its kind, or MergeRule.stored_as. initializer: kind and scale, in words.

    slots: by number, ttl and admission in words; they may change between runs.
    """

    width: int
    state_width: int
    optimizer: str
    initializer: str
    slots: Mapping[int, str]


@dataclass(frozen=True, slots=True)
class DenseDescription:
    """A dense variable. state_size: floats of optimizer state. parts: see ps.dense.DenseSpec.

    sliced: if the checkpoint has several shards, each holds a slice (ps.dense_slices). Releases up to 499ec90 never sliced.
    """

    shape: tuple[int, ...]
    state_size: int
    optimizer: str
    parts: tuple[Parts | None, ...] = ()
    sliced: bool = False


@dataclass(frozen=True, slots=True)
class ModelDescription:
    """Everything that decides whether a job may use stored rows.

    seed: determines the initial values of fids without a row. features: in the order in which the
    model has them, then those that it no longer has; None: the store was written before it knew them.
    """

    seed: int
    tables: Mapping[str, TableDescription]
    dense: Mapping[str, DenseDescription]
    features: Features | None = None

    @property
    def state_tables(self) -> set[str]:
        """The state tables. Their names start with "@", and no feature has its embeddings in them."""
        embeddings = {one.table for one in self.features or ()}
        return {name for name in self.tables if name.startswith("@") and name not in embeddings}


def describe(specs: Sequence[ShardSpec]) -> ModelDescription:
    """The model that the shards form: all have the same tables, each has its own dense variables.

    Raises SpecError if the shards are not of one model.
    """
    # Imported here, so that ps-admin can read a manifest without loading numpy.
    from trilith.ps.dense_slices import is_sliced

    if not specs:
        raise SpecError("a model without shards cannot be described; make at least one")
    for spec in specs[1:]:
        if (spec.seed, spec.tables) != (specs[0].seed, specs[0].tables):
            raise SpecError(
                f"shard {spec.shard} has other tables or another seed than shard {specs[0].shard}; "
                "build all shards from one job"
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
                sliced=is_sliced(variable.size, variable.optimizer.name),
            )
            for spec in specs
            for variable in spec.dense
        },
        features=specs[0].features,
    )


def ttl_in(settings: str) -> int | None:
    """The time to live of a slot, in seconds, from its settings in words; None: for ever."""
    found = _TTL.search(settings)
    return None if found is None else int(found[1])


def _describe_table(table: TableSpec) -> TableDescription:
    return TableDescription(
        width=table.width,
        state_width=table.state_width,
        optimizer=table.stored_rule,
        initializer=_initializer_in_words(table.initializer),
        slots={policy.slot: _slot_in_words(policy) for policy in table.slots},
    )


def _initializer_in_words(initializer: Initializer) -> str:
    words = (
        initializer.kind
        if initializer.kind == "zeros"
        else (f"{initializer.kind} {initializer.scale!r}")
    )
    if initializer.kind != "zeros" and initializer.leading_zeros:
        words += f", first {initializer.leading_zeros} at 0"
    return words


def _slot_in_words(policy: SlotPolicy) -> str:
    # Imported here: its kernels take longer to import than an offline command may take in all.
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
