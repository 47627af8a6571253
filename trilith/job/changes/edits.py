"""Find how a job differs from a checkpoint, from their descriptions alone."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from trilith.job.recipe.definition import decompress_definition, source_digests
from trilith.ps.store.label_change import describe_label_changes, label_sources
from trilith.ps.store.module_change import module_change

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.module_change import ModuleChange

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
    sharing_features: The added features whose slots already have trained embeddings.
    labels: Sentences that describe the changes to the labels.
    new_labels: The labels that the checkpoint has not trained on.
    variables: The dense variables that only one of the two has.
    keys: The job keys whose values differ, perhaps only in their spelling.
    code: The classes and functions, as MODULE:NAME, whose source differs.
    functions: Those among them that compute columns.
    reset: The parts of the model that start empty.
    module: The change of a PyTorch module.
    """

    features: frozenset[str]
    sharing_features: frozenset[str]
    labels: tuple[str, ...]
    new_labels: tuple[str, ...]
    variables: frozenset[str]
    keys: frozenset[str]
    code: frozenset[str]
    functions: frozenset[str]
    reset: tuple[str, ...]
    module: ModuleChange

    @property
    def is_certain(self) -> bool:
        """Whether the model has changed, whatever its predictions turn out to be."""
        parts = (self.features, self.labels, self.code, self.reset)
        return any(parts) or self.module.is_changed

    @property
    def is_empty(self) -> bool:
        return not (self.is_certain or self.keys or self.variables)


def find_edits(stored: ModelDescription, job: ModelDescription, reset: Collection[str]) -> Edits:
    """Compare two descriptions. Anything that the checkpoint does not record counts as unchanged."""
    code = _edited_code(stored, job)
    return Edits(
        features=_edited_features(stored, job),
        sharing_features=_added_features_with_rows(stored, job, reset),
        labels=tuple(describe_label_changes(stored, job)),
        new_labels=_new_labels(stored, job),
        variables=frozenset(stored.dense.keys() ^ job.dense.keys()),
        keys=_edited_keys(stored, job),
        code=code,
        functions=code & _column_functions(job),
        reset=tuple(reset),
        module=module_change(stored, job, reset),
    )


def has_same_definition(stored: ModelDescription, job: ModelDescription) -> bool:
    """Return whether a checkpoint is known to come from the job's keys and code."""
    if not stored.definition or stored.trace != job.trace:
        return False
    return not (_edited_keys(stored, job) or _edited_code(stored, job))


def _edited_features(stored: ModelDescription, job: ModelDescription) -> frozenset[str]:
    if stored.features is None or job.features is None:
        return frozenset()

    stored_names = {feature.name for feature in stored.features if feature.in_use}
    job_names = {feature.name for feature in job.features if feature.in_use}
    return frozenset(stored_names ^ job_names)


def _added_features_with_rows(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str]
) -> frozenset[str]:
    edited = _edited_features(stored, job)
    added = [feature for feature in job.features or () if feature.in_use and feature.name in edited]

    kept = [feature for feature in stored.features or () if not feature.is_reset(reset)]
    trained_slots = {feature.reset_name for feature in kept if feature.slot is not None}
    return frozenset(feature.name for feature in added if feature.reset_name in trained_slots)


def _new_labels(stored: ModelDescription, job: ModelDescription) -> tuple[str, ...]:
    sources = label_sources(stored, job)
    if sources is None or job.labels is None:
        return ()
    return tuple(name for name, source in zip(job.labels, sources, strict=True) if source is None)


def _edited_code(stored: ModelDescription, job: ModelDescription) -> frozenset[str]:
    if not (stored.definition and job.definition):
        return frozenset()

    stored_digests = source_digests(stored.definition)
    job_digests = source_digests(job.definition)
    shared = stored_digests.keys() & job_digests.keys()
    return frozenset(name for name in shared if stored_digests[name] != job_digests[name])


def _column_functions(job: ModelDescription) -> set[str]:
    if not job.definition:
        return set()
    columns = decompress_definition(job.definition).get("computed", {})
    return {column["function"] for column in columns.values()}


def _edited_keys(stored: ModelDescription, job: ModelDescription) -> frozenset[str]:
    if not (stored.definition and job.definition):
        return frozenset()

    stored_keys = _prediction_keys(stored)
    job_keys = _prediction_keys(job)
    return frozenset(name for name in job_keys if stored_keys[name] != job_keys[name])


def _prediction_keys(model: ModelDescription) -> dict[str, object]:
    """Return the values of the job keys that can change predictions at once."""
    definition = decompress_definition(model.definition)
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
