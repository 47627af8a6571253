"""Build a job's shard specifications: tables, slots and dense variables.

A slot is a namespace of feature IDs. `learned` is the stored model that the job continues, or None if there is none.
"""

from __future__ import annotations

import hashlib
import json
import math
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import numpy as np

from trilith.job.recipe.examples import features_with_stored_names
from trilith.job.recipe.labels import predicted_labels
from trilith.job.recipe.provenance import Provenance
from trilith.job.recipe.training_mode import decide_grain, initial_batch_size
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.features import FidFeatureSection
from trilith.job.schema.parameters import InitializerSection, TableSection
from trilith.job.schema.problems import did_you_mean
from trilith.job.tasks import task_of
from trilith.model.features import describe_features
from trilith.model.labeling.sample_weights import HISTOGRAM
from trilith.model.pipeline import find_module_core
from trilith.ps.admission import AdmitAfter, AdmitAll, AdmitWithProbability
from trilith.ps.dense.spec import WARM_UP, DenseSpec
from trilith.ps.features import removed_stored_features
from trilith.ps.optimizers import GAINS, Kalman, QuantileSketch, RunningMean, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import ShardSpec
from trilith.ps.state.names import filter_name_tables, name_table_specs
from trilith.ps.store.description import parse_slot_ttl
from trilith.ps.table.spec import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.job.model_spec import TrainedModel
    from trilith.job.recipe.defaults import Defaults
    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.features import Admission
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.model.models.pytorch.variables import ModuleVariables
    from trilith.ps.admission import Admission as AdmissionPolicy
    from trilith.ps.features import Features

# A uniform draw from (-x, x) has the standard deviation x / sqrt(3).
_LIMIT_OF_DEVIATION = math.sqrt(3.0)
_NO_SETTINGS = TableSection()
# This many floats take 16 GiB, and the same again for each float of optimizer state per weight.
_MOST_DENSE_FLOATS = 1 << 32
# This many floats take 16 GiB, and training needs several times as much.
_MOST_BATCH_FLOATS = 1 << 32


def build_shard_specs(
    defaults: Defaults, features: FeatureSpec, model: Model, shards: int
) -> tuple[ShardSpec, ...]:
    """Return the tables and dense variables that each shard holds. Raises JobFileError.

    The ID namespaces of a stored model's removed features stay reserved.
    """
    job = defaults.job
    learned = defaults.learned
    _check_tables(job, features)

    described = describe_features(features)
    reserved: Features = ()
    if learned is not None and learned.description.features is not None:
        reserved = removed_stored_features(learned.description.features, described, learned.reset)
        described = (*described, *reserved)

    tables = tuple(
        _with_reserved_slots(
            _table_spec(defaults, features, name, model, shards), learned, reserved
        )
        for name in features.tables
    )
    name_tables = _name_tables(job, features, tables)
    with job.located_at("dense"):
        dense = _dense_specs(defaults, features, model, tables)
    _check_sizes(job, initial_batch_size(job, defaults.recipe), features, tables, dense)

    variables: ModuleVariables | None = getattr(find_module_core(model), "variables", None)
    module = None if variables is None else variables.spec

    labels = predicted_labels(job)
    fingerprint = f"{job.name}@{_model_fingerprint(defaults, features, tables, dense)}"
    with job.located_at("tables"):
        whole = ShardSpec(
            model=fingerprint,
            tables=(*tables, *name_tables),
            dense=tuple(dense),
            seed=job.settings.train.seed,
            features=described,
            memory_bytes=job.settings.train.memory_bytes,
            evicts=_evicts_at_memory_limit(defaults),
            recipe=msgspec.json.encode(defaults.recipe).decode(),
            definition=Provenance.of(job, defaults.recipe, module).encode(),
            labels=tuple(labels) or None,
            label_targets=tuple(labels.values()),
        )

    if variables is not None:
        with job.located_at("model"):
            whole = variables.attach_to(whole, learned.description if learned else None)
    with job.located_at("train", "shards"):
        return specs_by_shard(whole, shards)


def _name_tables(
    job: LoadedJob, features: FeatureSpec, tables: Sequence[TableSpec]
) -> Sequence[TableSpec]:
    """Return the tables of original ID strings. Only those of recommended items expire with their embeddings."""
    named_slots = {feature.slot for feature in features_with_stored_names(job, features)}
    if not named_slots:
        return ()

    item_slots = {
        feature.slot for feature in features.fid_features if feature.name == features.recommended
    }
    ttl_s = {
        policy.slot: policy.ttl_s
        for table in tables
        for policy in table.slots
        if policy.slot in item_slots
    }
    return name_table_specs({slot: ttl_s.get(slot) for slot in named_slots})


def _dense_specs(
    defaults: Defaults, features: FeatureSpec, model: Model, tables: Sequence[TableSpec]
) -> list[DenseSpec]:
    """Return the model's dense variables, followed by those that only training needs."""
    job = defaults.job
    learned = defaults.learned
    is_batched = decide_grain(job, defaults.recipe, features, tables).value == "batch"
    dense = [
        DenseSpec(
            name,
            shape.shape,
            shape.optimizer
            or defaults.dense_optimizer(name, features.layout, is_batched=is_batched),
            None if shape.init_scale is None else shape.init_scale * _LIMIT_OF_DEVIATION,
            shape.parts,
            shape.initial,
            weight_decay=None if shape.optimizer else job.settings.dense.weight_decay,
        )
        for name, shape in model.dense_shapes().items()
    ]

    if any(isinstance(table.optimizer, Kalman) for table in tables):
        # GAINS has one row ("") that belongs to no feature, and then one for each feature. A feature's two columns hold
        # its gain minus one, and the mean square of that gain's updates.
        row_parts = (("", 1), *((field.name, 1) for field in features.layout.fields))
        dense.append(DenseSpec(GAINS, (len(row_parts), 2), Sgd(), parts=(row_parts, None)))

    # A stored variable stays even if the job no longer has the setting that needed it.
    optional = {HISTOGRAM: job.settings.weight, WARM_UP: job.settings.dense.warm_up_steps}
    stored = learned.description.dense if learned else {}
    dense += [spec for spec, setting in optional.items() if setting or spec.name in stored]
    return dense


def _check_sizes(
    job: LoadedJob,
    batch_size: int,
    features: FeatureSpec,
    tables: Sequence[TableSpec],
    dense: Sequence[DenseSpec],
) -> None:
    """Reject models and batches that are too large for any machine, even if each setting is valid."""
    weights = sum(variable.size for variable in dense)
    if weights > _MOST_DENSE_FLOATS:
        job.reject(
            ("model",),
            f"the model has layers of {weights:,} floats in all; at most {_MOST_DENSE_FLOATS:,} are "
            "possible: lower hidden, rank or dim",
        )

    # Estimate the floats per example as one row for each feature, plus the outputs of each weight matrix.
    embedding_floats = sum(len(features.tables[table.name]) * table.width for table in tables)
    layer_floats = sum(variable.shape[-1] for variable in dense if len(variable.shape) > 1)
    floats = batch_size * (embedding_floats + layer_floats)
    if floats > _MOST_BATCH_FLOATS:
        job.reject(
            ("train", "batch_size"),
            f"found {batch_size:,}; a batch of this model would take "
            f"{floats:,} floats, and at most {_MOST_BATCH_FLOATS:,} are possible: lower it",
        )


def _check_tables(job: LoadedJob, features: FeatureSpec) -> None:
    """Reject a feature in an unknown table, and a table that has a reserved name or no feature."""
    known = {*job.settings.tables, "default"}
    for place, section in enumerate(job.settings.features):
        if isinstance(section, FidFeatureSection) and section.table not in known:
            job.reject(
                ("features", place, "table"),
                f"found {section.table}, which is not a table"
                f"{did_you_mean(section.table, known)}; add it to tables, or use one of "
                f"{', '.join(sorted(known))}",
            )

    for name in job.settings.tables:
        if filter_name_tables([name]):
            job.reject(
                ("tables", name),
                "this name is reserved for the table that stores original ID strings; choose "
                "another name",
            )
        if name not in features.tables:
            job.reject(
                ("tables", name),
                f"no feature is in this table; give a feature table: {name}, or leave the table out",
            )


def _with_reserved_slots(
    table: TableSpec, learned: TrainedModel | None, reserved: Features
) -> TableSpec:
    """Keep removed features' ID namespaces in a table, so that their embeddings stay until they expire."""
    if learned is None or not reserved:
        return table

    used_slots = {policy.slot for policy in table.slots}
    stored = learned.description.tables.get(table.name)
    stored_slots = {} if stored is None else stored.slots
    reserved_policies = {
        feature.slot: SlotPolicy(feature.slot, parse_slot_ttl(stored_slots.get(feature.slot, "")))
        for feature in reserved
        if feature.table == table.name
        and feature.slot is not None
        and feature.slot not in used_slots
    }
    return replace(table, slots=(*table.slots, *reserved_policies.values()))


def _table_spec(
    defaults: Defaults, features: FeatureSpec, name: str, model: Model, shards: int
) -> TableSpec:
    """Return the specification of an embedding table on one of `shards` shards. Raises JobFileError."""
    job = defaults.job
    section = job.settings.tables.get(name, _NO_SETTINGS)
    path: KeyPath = ("tables", name)
    if section.admission_window_s is not None and section.admission_window_s < 2:
        job.reject(
            (*path, "admission_window"),
            "the admission window is below 2s; set it to 2s or more, or leave it out",
        )
    with job.located_at(*path, "initializer"):
        initializer = _initializer(section.initializer, defaults, model.leading_zeros)

    optimizer = defaults.row_optimizer(name, features.layout, model.leading_zeros)
    if not isinstance(optimizer, Kalman):
        # Only some jobs need Kalman. require_compatible() raises if the job's keys match a rule for the stated fact,
        # and `at` only chooses the key at which it reports the error.
        needs_kalman = defaults.loss.of_numbers or not job.settings.model.is_linear
        key = "optimizer" if needs_kalman else "initializer"
        require_compatible(job.document, "optimizer other than Kalman", at=(*path, key))
        if shards > 1:
            require_compatible(job.document, "shards without Kalman", at=("train", "shards"))
    # Probe the optimizer with a dummy row. Its evidence is None if its state gives no measure of confidence.
    state = np.ones((1, optimizer.state_width(1)), np.float32)
    if job.settings.serve.uncertainty and optimizer.evidence(state) is None:
        require_compatible(job.document, "optimizer without confidence")

    slots = _slot_policies(job, features, name)
    capacity = section.capacity_rows
    # The job's capacity covers all shards, so each shard gets an equal part, rounded up.
    capacity_per_shard = None if capacity is None else -(-capacity // shards)

    optional: dict[str, Any] = {}
    if section.remembered_fids is not None:
        optional["remembered_fids"] = section.remembered_fids
    if section.admission_window_s is not None:
        optional["admission_window_s"] = math.ceil(section.admission_window_s)
    with job.located_at(*path):
        return TableSpec(
            name=name,
            width=_row_width(job, name, model),
            rule=optimizer,
            initializer=initializer,
            slots=slots,
            capacity_rows=capacity_per_shard,
            on_full=_policy_at_capacity(defaults, section),
            served_as=section.served_as,
            serves_evidence=job.settings.serve.uncertainty,
            catalog_slot=_catalog_slot(job, features, name),
            **optional,
        )


def _catalog_slot(job: LoadedJob, features: FeatureSpec, table: str) -> int | None:
    """Return the table's slot of items if the job sets `catalog_only`, with which no event restores an evicted item."""
    is_catalog_only = task_of(job).unlisted_events is not None
    if not is_catalog_only:
        return None
    slots = {field.name: field.slot for field in features.layout.fields if field.table == table}
    return slots.get(str(features.recommended))


def _evicts_at_memory_limit(defaults: Defaults) -> bool:
    on_full = defaults.job.settings.train.on_full
    return defaults.recipe.evicts if on_full is None else on_full == "evict"


def _policy_at_capacity(defaults: Defaults, section: TableSection) -> Literal["error", "evict"]:
    if section.on_full is not None:
        return section.on_full
    evicts_by_default = defaults.recipe.evicts and _evicts_at_memory_limit(defaults)
    return "evict" if evicts_by_default and section.capacity_rows is not None else "error"


def _row_width(job: LoadedJob, table: str, model: Model) -> int:
    if dim := job.settings.tables.get(table, _NO_SETTINGS).dim:
        return model.leading_zeros + dim
    return job.settings.model.table_widths().get(table, model.row_width)


def _initializer(
    section: InitializerSection | None, defaults: Defaults, leading_zeros: int
) -> Initializer:
    if section is None:
        return defaults.initializer(leading_zeros)
    if section.kind == "zeros":
        return Initializer()
    return Initializer(section.kind, section.scale or 0.0, leading_zeros)


def _slot_policies(job: LoadedJob, features: FeatureSpec, table: str) -> tuple[SlotPolicy, ...]:
    """Return the policy of each slot of a table. If features share a slot, the one that sets a policy decides."""
    slot_of = {field.name: field.slot for field in features.layout.fields if field.table == table}
    custom_policies: dict[int, SlotPolicy] = {}
    default_policies: dict[int, SlotPolicy] = {}
    for place, section in enumerate(job.settings.features):
        if not isinstance(section, FidFeatureSection) or section.name not in slot_of:
            continue
        path: KeyPath = ("features", place)
        _check_feature(job, section, path)
        _check_learning_rate(job, section, path)

        with job.located_at(*path):
            policy = _slot_policy(section, slot_of[section.name])
        default_policies.setdefault(policy.slot, SlotPolicy(policy.slot))
        if policy == default_policies[policy.slot]:
            continue

        first_custom_policy = custom_policies.setdefault(policy.slot, policy)
        if first_custom_policy != policy:
            job.reject(
                path,
                f"this feature shares slot {policy.slot} with another feature that has another ttl, "
                "admission or learning_rate; set these in one of them only, or give it a slot of its "
                "own",
            )
    return tuple({**default_policies, **custom_policies}.values())


def _check_feature(job: LoadedJob, section: FidFeatureSection, path: KeyPath) -> None:
    if section.ttl is not None and section.ttl < 1:
        job.reject(
            (*path, "ttl"), "the TTL is below a second; set it to 1s or more, or leave it out"
        )
    admission = section.admission
    if admission is not None and (admission.after is None) == (admission.probability is None):
        job.reject(
            (*path, "admission"), "give either after: N or probability: P, or leave admission out"
        )


def _check_learning_rate(job: LoadedJob, section: FidFeatureSection, path: KeyPath) -> None:
    if section.learning_rate == 0 and section.ttl:
        problem = "frozen embeddings cannot be relearned; leave out ttl"
        job.reject((*path, "learning_rate"), problem)
    if 0 < (section.learning_rate or 0) < 1e-9:
        job.reject((*path, "learning_rate"), "it is too small; use 0, or at least 1e-9")


def _slot_policy(section: FidFeatureSection, slot: int) -> SlotPolicy:
    return SlotPolicy(
        slot,
        None if section.ttl is None else math.ceil(section.ttl),
        _admission_policy(section.admission),
        section.learning_rate,
    )


def _admission_policy(section: Admission | None) -> AdmissionPolicy:
    if section and section.after is not None:
        return AdmitAfter(section.after)
    if section and section.probability is not None:
        return AdmitWithProbability(section.probability)
    return AdmitAll()


def _model_fingerprint(
    defaults: Defaults,
    features: FeatureSpec,
    tables: Sequence[TableSpec],
    dense: Sequence[DenseSpec],
) -> str:
    """Return eight hex digits that hash all settings that define the meaning of the weights.

    Learning rates, admission, TTLs, the shard count and table capacity are excluded, so they may change
    between runs.
    """
    settings = defaults.job.settings
    # Quantiles were running means in earlier releases, and their meaning has not changed.
    renamed = {QuantileSketch.name: RunningMean.name}

    described = {
        "features": features.fingerprint(),
        "model": defaults.with_layer_widths(settings.model).identity_settings(),
        "tables": {
            table.name: [table.width, table.optimizer.name, repr(table.initializer)]
            for table in tables
        },
        "dense": {
            variable.name: [
                variable.shape,
                renamed.get(variable.optimizer.name, variable.optimizer.name),
                variable.init_scale,
            ]
            for variable in dense
        },
        "seed": settings.train.seed,
    }
    return hashlib.sha256(json.dumps(described, sort_keys=True).encode()).hexdigest()[:8]
