"""Warm-start a new model from another model's checkpoint.

Weights are copied per feature, with their optimizer state if the optimizer is the same. Incompatible parts
are reset and reported. Stream state (positions, clocks, statistics and admission counts) is copied only for a
job that resumes the same stream.

`resumes` is True for such a job. A slot is one feature's rows in a table, and a feature's `reset_name` is its
TABLE.SLOT. A *part* is a feature, table, slot or dense variable. A *state table* holds counts, histories or ID strings
instead of weights. A stacked regression is a dense variable whose inputs include the label counts in the table PAIRS.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from trilith.ps.block.block import DenseDelta
from trilith.ps.features import feature_differences, prefix_feature_names
from trilith.ps.state.label_counts import PAIRS
from trilith.ps.state.names import filter_name_tables
from trilith.ps.store.changes.compatibility import dropped_regressions, expand_reset_names
from trilith.ps.store.changes.dense_fit import REGRESSION, PartNames, can_adapt_dense
from trilith.ps.store.changes.label_change import describe_label_changes, renamed_inputs
from trilith.ps.store.changes.label_plan import plan_labels
from trilith.ps.store.changes.module_change import module_change
from trilith.ps.store.changes.reset_filter import ResetFilter, build_reset_filter
from trilith.ps.store.description import describe_model

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from trilith.ps.block.block import Block, TableDelta
    from trilith.ps.optimizers import Optimizer
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.description import DenseDescription, ModelDescription, TableDescription
    from trilith.ps.store.manifest import Manifest

_ONLY_THE_RANKER = (
    "of a recommender, only the ranker is copied; lists, histories and attributes are rebuilt from the "
    "new job's stream, so include past events in it"
)


@dataclass(frozen=True, slots=True)
class TransferDifferences:
    """The parts of a stored model that a warm start cannot copy unchanged, with the reasons.

    left_out: Stored parts that the job does not have.
    restarted: Parts that the job has but cannot copy, so that they start empty, with the reasons.
    new_state: Tables and dense variables whose weights are copied, but whose optimizer differs.
    changed: Messages about slots whose rows are copied although their TTL or admission differs, and other notes.
    """

    left_out: tuple[str, ...] = ()
    restarted: Mapping[str, str] = field(default_factory=dict)
    new_state: Mapping[str, str] = field(default_factory=dict)
    changed: tuple[str, ...] = ()

    @property
    def reset_model_parts(self) -> frozenset[str]:
        """The names of the model parts that a warm start does not copy at all."""
        return frozenset(self.left_out) | self.restarted.keys()

    def messages(self) -> list[str]:
        """Return a message for each model part that a warm start cannot copy unchanged."""
        lines = [f"reset: {name}: {how}" for name, how in sorted(self.restarted.items())]
        lines += [
            f"optimizer state reset: {name}: {how}" for name, how in sorted(self.new_state.items())
        ]
        if self.left_out:
            lines.append(
                f"not copied, because the job does not have them: {', '.join(self.left_out)}"
            )
        return [*lines, *self.changed]


def transfer_differences(
    stored: ModelDescription,
    job: ModelDescription,
    reset: Collection[str],
    *,
    resumes: bool = False,
) -> TransferDifferences:
    """Find the parts of a stored model that do not fit the job, other than those in `reset`.

    job: The job's description, with its features assigned to the store's slots.
    """
    # Features, tables and dense variables are compared in that order. Each step adds to these two, and treats the
    # parts that earlier steps have listed as reset.
    restarted: dict[str, str] = {}
    left_out: list[str] = []
    if stored.features is not None and job.features is not None:
        restarted |= feature_differences(stored.features, job.features, reset)
        if not resumes:  # a resumed job keeps the slots of its removed features
            left_out += _left_out_features(stored, job)

    # This describes the stored model after its conversion to the job's labels.
    relabeled = plan_labels(stored, job, reset).result
    for name, table in relabeled.tables.items():
        if name in stored.state_tables and not resumes:
            continue
        job_table = job.tables.get(name)
        if job_table is None:
            left_out.append(name)
        elif job_table.width != table.width:
            restarted[name] = (
                f"a row has {job_table.width} weights in the job, {table.width} in the store"
            )
        else:
            # A slot is not listed again if its feature is already listed or reset.
            reported = expand_reset_names(stored, {*left_out, *restarted, *reset})
            removed_slots = sorted(table.slots.keys() - job_table.slots.keys())
            left_out += [
                f"{name}.{slot}" for slot in removed_slots if f"{name}.{slot}" not in reported
            ]

    names = PartNames(stored.features, job.features, {*reset, *left_out, *restarted})
    change = module_change(stored, job, {*reset, *restarted})
    # The change of a PyTorch module accounts for the variables that it replaces. The others are matched by name.
    unmoved = {name: old for name, old in relabeled.dense.items() if name not in change.replaced}
    left_out += [name for name in unmoved if name not in job.dense]
    restarted |= change.unfit
    restarted |= _unadaptable_variables(unmoved, job, names)

    not_copied = {*reset, *left_out, *restarted}
    notes = _changed_slots(stored, job, expand_reset_names(stored, not_copied))
    is_recommender = "@neighbors" in stored.state_tables
    if is_recommender and not resumes:
        notes += (_ONLY_THE_RANKER,)
    return TransferDifferences(
        left_out=tuple(name for name in dict.fromkeys(left_out) if name not in reset),
        restarted={name: how for name, how in restarted.items() if name not in reset},
        new_state=_optimizer_changes(relabeled, job, not_copied),
        changed=(*notes, *describe_label_changes(stored, job), *change.notes),
    )


def _left_out_features(stored: ModelDescription, job: ModelDescription) -> list[str]:
    """Return the stored features that the job has under no name, and whose slots it does not use."""
    features = [feature for feature in job.features or () if feature.in_use]
    kept_names = {feature.name for feature in features} | set(renamed_inputs(stored, job).values())
    used_slots = {feature.reset_name for feature in features} - {None}
    return [
        old.name
        for old in stored.features or ()
        if old.name not in kept_names and old.reset_name not in used_slots
    ]


def _unadaptable_variables(
    stored: Mapping[str, DenseDescription], job: ModelDescription, names: PartNames
) -> dict[str, str]:
    """Map each of the job's dense variables that cannot use its stored weights to the reason."""
    reasons = {}
    for name, variable in stored.items():
        if name in job.dense and not can_adapt_dense(variable, job.dense[name], names):
            shapes = (
                f"{list(job.dense[name].shape)} in the job, {list(variable.shape)} in the store"
            )
            reasons[name] = f"its inputs or its shape have changed: {shapes}"
    return reasons


def _optimizer_changes(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str]
) -> dict[str, str]:
    """Describe each copied table and dense variable whose optimizer differs, by name."""
    optimizers = {}  # (stored optimizer, job's optimizer) by name
    for name, table in stored.tables.items():
        if name in job.tables:
            optimizers[name] = _table_optimizers(table, job.tables[name])
    for name, variable in stored.dense.items():
        if name in job.dense:
            optimizers[name] = (variable.optimizer, job.dense[name].optimizer)

    return {
        name: f"the optimizer is {now} in the job, {before} in the store"
        for name, (before, now) in optimizers.items()
        if before != now and name not in reset and name not in stored.state_tables
    }


def _table_optimizers(stored: TableDescription, job: TableDescription) -> tuple[str, str]:
    """Describe a table's stored optimizer and the job's. The descriptions are equal if the state can be copied."""
    if stored.optimizer != job.optimizer:
        return stored.optimizer, job.optimizer
    # The state of split_adagrad depends on the number of linear weights, which differs between model kinds.
    return (
        f"{stored.optimizer} with a state of width {stored.state_width}",
        f"{job.optimizer} with a state of width {job.state_width}",
    )


def _changed_slots(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str]
) -> tuple[str, ...]:
    """Return a message for each copied slot whose TTL, admission or learning rate differs."""
    messages = []
    for name, table in sorted(stored.tables.items()):
        is_copied = name in job.tables and name not in stored.state_tables and name not in reset
        if not is_copied:
            continue

        job_slots = job.tables[name].slots
        described = prefix_feature_names(job.features, name, job_slots)
        for slot, settings in sorted(table.slots.items()):
            has_changed = slot in job_slots and job_slots[slot] != settings
            if has_changed and f"{name}.{slot}" not in reset:
                messages.append(f"changed settings for {described[slot]}; previously {settings}")
    return tuple(messages)


def _can_keep_stacked_model(stored: ModelDescription, job: ModelDescription) -> bool:
    """Return whether the job keeps the stacked regression, which would predict nonsense without its pair counts."""
    before = stored.tables.get(PAIRS)
    now = job.tables.get(PAIRS)
    if before is None or now is None or before.width != now.width:
        return False
    # dropped_regressions() also lists the variable "floor", which is not a stacked regression.
    dropped = dropped_regressions(stored, job) - {"floor"}
    return not dropped


def _removed_features(stored: ModelDescription, job: ModelDescription) -> set[str]:
    """Return the features and counts that only the stored model has, unless another feature takes their slot."""
    names = {feature.name for feature in job.features or ()}
    slots = {feature.slot for feature in job.features or ()} - {None}
    return {
        old.name for old in stored.features or () if old.name not in names and old.slot not in slots
    }


class TransferFilter(ResetFilter):
    """A filter that adapts another model's checkpoint data to this job's shards, `specs`, for a warm start.

    It wraps the filter of an ordinary resume, `_reset_filter`. It also drops stream state, and resets the optimizer state
    if the optimizer differs. From its base class, it uses only convert_headers() and filter_pieces(), which call the
    methods below.
    """

    def __init__(
        self,
        manifest: Manifest,
        specs: Sequence[ShardSpec],
        reset: Collection[str],
        *,
        resumes: bool = False,
    ) -> None:
        super().__init__(
            sliced={variable.name for variable in specs[0].dense if variable.held is not None}
        )
        self._model = specs[0].model
        self._resumes = resumes
        self._resumed_tables = manifest.description.state_tables if resumes else frozenset[str]()
        # State tables belong to the old stream, except for those with the original strings of IDs.
        stream_tables = frozenset[str]() if resumes else manifest.description.state_tables
        self._excluded_tables = stream_tables.difference(filter_name_tables(stream_tables))
        job = describe_model(specs)

        stored = plan_labels(manifest.description, job, reset).result
        dropped = set(reset)
        # The stacked regressions and their pair counts are either both copied or both dropped.
        if PAIRS in self._excluded_tables:
            resets_only_removed_features = dropped <= _removed_features(stored, job)
            if resets_only_removed_features and _can_keep_stacked_model(stored, job):
                self._excluded_tables -= {PAIRS}
                unused_slots = stored.tables[PAIRS].slots.keys() - job.tables[PAIRS].slots.keys()
                dropped |= {f"{PAIRS}.{slot}" for slot in unused_slots}
            else:
                dropped |= {
                    name for name, old in stored.dense.items() if old.optimizer == REGRESSION
                }
        self._reset_filter = build_reset_filter(manifest, specs, dropped)

        new_state = transfer_differences(manifest.description, job, reset).new_state
        # The new optimizer of each table and variable that keeps its weights, but needs new optimizer state.
        self._optimizers: dict[str, Optimizer] = {}
        for spec in specs:
            self._optimizers |= {t.name: t.optimizer for t in spec.tables if t.name in new_state}
            self._optimizers |= {d.name: d.optimizer for d in spec.dense if d.name in new_state}

    def __contains__(self, name: object) -> bool:
        """Return whether a warm start skips this table or dense variable."""
        return name in self._excluded_tables or name in self._reset_filter

    def converted_widths(self, table: str, width: int, state_width: int) -> tuple[int, int]:
        width, state_width = self._reset_filter.converted_widths(table, width, state_width)
        optimizer = self._optimizers.get(table)
        if optimizer is not None:
            state_width = optimizer.state_width(width)
        return width, state_width

    def convert(self, table: str, rows: TableDelta) -> TableDelta:
        kept = self._reset_filter.convert(table, rows)
        optimizer = self._optimizers.get(table)
        if optimizer is None:
            return kept
        # Imported lazily, because loading its kernels is too slow for offline commands.
        from trilith.ps.optimizers.initial_state import initial_state

        return replace(kept, state=initial_state(optimizer, kept.weights))

    def filter_block(self, block: Block) -> Block:
        """Adapt saved shard data to the new model, dropping stream state such as offsets and ID counts."""
        dense = {
            name: self._reset_optimizer_state(name, value) for name, value in block.dense.items()
        }
        kept = self._reset_filter.filter_block(replace(block, dense=dense, tables={}))
        # A deletion needs to know whether the copied histories are complete (model.deleted_ids).
        counters = {
            name: old for name, old in kept.counters.items() if name in self._resumed_tables
        }
        return replace(
            kept,
            model=self._model,
            tables={n: self.convert(n, rows) for n, rows in block.tables.items() if n not in self},
            event_ts_us=kept.event_ts_us if self._resumes else 0,
            has_new_examples=False,
            filters=kept.filters if self._resumes else {},
            counters=counters,
            owners={},
            positions={},
            examples=0,
            pushes_applied=0,
            pushes_repeated=0,
        )

    def _reset_optimizer_state(self, name: str, value: DenseDelta) -> DenseDelta:
        optimizer = self._optimizers.get(name)
        if optimizer is None:
            return value
        from trilith.ps.optimizers.initial_state import initial_state

        # initial_state() works on rows, so the variable is passed as a single row.
        state = initial_state(optimizer, value.weights.reshape(1, -1))
        return DenseDelta(value.weights, state[0])
