"""Find how a job differs from a checkpoint, from their descriptions alone."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from trilith.job.changes.unseen_inputs import (
    describe_added_inputs,
    describe_edited_inputs,
    has_other_times,
)
from trilith.job.recipe.provenance import Provenance
from trilith.ps.store.changes.label_change import (
    describe_label_changes,
    label_sources,
    renamed_inputs,
)
from trilith.ps.store.changes.module_change import module_change

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.job.changes.unseen_inputs import InputEdit
    from trilith.ps.store.changes.module_change import ModuleChange
    from trilith.ps.store.description import ModelDescription

# The sections of a job file that determine which predictions the same weights give.
_SECTIONS = ("model", "label", "labels", "negatives", "calibration", "statistics", "pairs")
_TRAIN_KEYS = ("initial_bias", "floor")
# These keys of the model and of a feature affect only speed or future training.
_RUN_KEYS = ("device", "threads", "served_by", "stride")
_ROW_KEYS = ("ttl", "admission", "learning_rate")


@dataclass(frozen=True, slots=True)
class Edits:
    """The differences between a checkpoint and a job that can affect predictions.

    features: The features that were added, removed or renamed.
    labels: Sentences that describe the changes to the labels.
    new_labels: The labels that the checkpoint has not trained on.
    variables: The dense variables that only one of the two has.
    unseen_inputs: The edits whose effect the stored examples cannot show.
    reset: The parts of the model that start empty.
    module: The change of a PyTorch module.
    keys: The job keys whose values differ, perhaps only in their spelling.
    code: The classes and functions, as MODULE:NAME, whose code differs.
    has_other_times: Whether the records' event times may differ.
    """

    features: frozenset[str]
    labels: tuple[str, ...]
    new_labels: tuple[str, ...]
    variables: frozenset[str]
    unseen_inputs: tuple[InputEdit, ...]
    reset: tuple[str, ...]
    module: ModuleChange
    keys: frozenset[str] = frozenset()
    code: frozenset[str] = frozenset()
    has_other_times: bool = False

    @property
    def revalued_features(self) -> frozenset[str]:
        """The features to which the job may give other values for the same records."""
        return frozenset(name for edit in self.unseen_inputs for name in edit.features)

    @property
    def is_certain(self) -> bool:
        """Whether the model has changed, whatever its predictions turn out to be."""
        parts = (self.features, self.labels, self.unseen_inputs, self.code, self.reset)
        return any(parts) or self.module.is_changed

    @property
    def is_empty(self) -> bool:
        return not (self.is_certain or self.keys or self.variables)


def find_edits(stored: ModelDescription, job: ModelDescription, reset: Collection[str]) -> Edits:
    """Compare two descriptions. Anything that the checkpoint does not record counts as unchanged."""
    features = _edited_features(stored, job)
    module = module_change(stored, job, reset)

    added = (features & feature_names(job)) - renamed_inputs(stored, job).keys()
    edits = Edits(
        features=features,
        labels=tuple(describe_label_changes(stored, job)),
        new_labels=_new_labels(stored, job),
        variables=frozenset(stored.dense.keys() ^ job.dense.keys()),
        unseen_inputs=tuple(describe_added_inputs(stored, job, added, module)),
        reset=tuple(reset),
        module=module,
    )
    if not (stored.definition and job.definition) or stored.definition == job.definition:
        return edits

    previous = Provenance.decode(stored.definition)
    current = Provenance.decode(job.definition)
    reset_features = {feature.name for feature in job.features or () if feature.is_reset(reset)}
    edited_inputs = describe_edited_inputs(previous, current, features | reset_features)
    return replace(
        edits,
        keys=_edited_keys(previous, current),
        code=previous.edited_code(current),
        unseen_inputs=(*edits.unseen_inputs, *edited_inputs),
        has_other_times=has_other_times(previous, current),
    )


def has_same_definition(stored: ModelDescription, job: ModelDescription) -> bool:
    """Return whether a checkpoint is known to come from the job's keys and code."""
    if not (stored.definition and job.definition) or stored.trace != job.trace:
        return False

    previous = Provenance.decode(stored.definition)
    current = Provenance.decode(job.definition)
    return not (_edited_keys(previous, current) or previous.edited_code(current))


def feature_names(model: ModelDescription) -> frozenset[str]:
    """Return the names of the features that a model reads."""
    return frozenset(feature.name for feature in model.features or () if feature.in_use)


def _edited_features(stored: ModelDescription, job: ModelDescription) -> frozenset[str]:
    if stored.features is None or job.features is None:
        return frozenset()
    return feature_names(stored) ^ feature_names(job)


def _new_labels(stored: ModelDescription, job: ModelDescription) -> tuple[str, ...]:
    sources = label_sources(stored, job)
    if sources is None or job.labels is None:
        return ()
    return tuple(name for name, source in zip(job.labels, sources, strict=True) if source is None)


def _edited_keys(stored: Provenance, job: Provenance) -> frozenset[str]:
    stored_keys = _prediction_keys(stored.keys)
    job_keys = _prediction_keys(job.keys)

    edited = {name for name in job_keys if stored_keys[name] != job_keys[name]}
    if not stored.has_same_base(job):
        edited.add("base")
    return frozenset(edited)


def _prediction_keys(definition: dict[str, Any]) -> dict[str, object]:
    """Return the values of the job keys that can change predictions at once."""
    keys = {name: definition.get(name) for name in _SECTIONS}
    keys["model"] = _without(definition.get("model", {}), _RUN_KEYS)

    for name in _TRAIN_KEYS:
        keys[f"train.{name}"] = definition.get("train", {}).get(name)

    # The order of the features has no effect.
    features = definition.get("features", [])
    keys["features"] = {feature["name"]: _without(feature, _ROW_KEYS) for feature in features}
    return keys


def _without(section: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in section.items() if name not in names}
