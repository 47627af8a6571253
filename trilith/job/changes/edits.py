"""Find how a job differs from a checkpoint, from their descriptions alone."""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.formatting import list_names
from trilith.job.changes.keys import (
    Effect,
    KeyEdit,
    comparable_keys,
    find_key_edits,
    with_new_names,
)
from trilith.job.changes.unseen_inputs import InputComparer, InputEdit, describe_added_inputs
from trilith.job.recipe.negatives import trained_keep_of
from trilith.job.recipe.provenance import Provenance
from trilith.job.schema.events import EVENT_TIMES
from trilith.model.models.pytorch.changes.trace import Trace
from trilith.ps.labels import statistics_variable
from trilith.ps.store.changes.label_change import (
    describe_label_changes,
    kept_labels,
    label_sources,
    redefined_labels,
    renamed_inputs,
)
from trilith.ps.store.changes.module_change import module_change

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.job.changes.keys import Keys
    from trilith.ps.store.changes.module_change import ModuleChange
    from trilith.ps.store.description import ModelDescription

# The random weights with which two modules are compared also show an edit of these keys.
_MODULE_KEYS = frozenset({KeyEdit("model", "", "module"), KeyEdit("model", "", "arguments")})
_BASE = KeyEdit("base", "", ".")
_KEEP = KeyEdit("negatives", "", "keep")
# The keys that select a label's values. Earlier releases did not describe them.
_QUANTITY_KEYS = ("column", "positive_if")


@dataclass(frozen=True, slots=True)
class Edits:
    """The differences between a checkpoint and a job that can affect predictions.

    features: The features that were added, removed or renamed.
    added: Those of them that the checkpoint has under no name.
    removed: The features and labels that the job no longer has under any name.
    labels: Sentences that describe the changes to the labels.
    new_labels: The labels that the checkpoint has not trained on.
    variables: The dense variables that only one of the two has.
    unseen_inputs: The edits whose effect the stored examples cannot show.
    reset: The parts of the model that start empty.
    module: The change of a PyTorch module.
    keys: The edited keys whose effect the stored examples show.
    code: The classes and functions, as MODULE:NAME, whose code differs.
    hides_branches: Whether a module's code or arguments were edited, and its trace may miss some of its branches.
    has_other_times: Whether the records' event times may differ.
    needs_same_times: Whether the checkpoint has state or expiry that only fits the previous event times.
    """

    features: frozenset[str]
    added: frozenset[str]
    removed: tuple[str, ...]
    labels: tuple[str, ...]
    new_labels: tuple[str, ...]
    variables: frozenset[str]
    unseen_inputs: tuple[InputEdit, ...]
    reset: tuple[str, ...]
    module: ModuleChange
    keys: frozenset[KeyEdit] = frozenset()
    code: frozenset[str] = frozenset()
    hides_branches: bool = False
    has_other_times: bool = False
    needs_same_times: bool = False

    @property
    def revalued_features(self) -> frozenset[str]:
        """The features to which the job may give other values for the same records."""
        return frozenset(name for edit in self.unseen_inputs for name in edit.features or ())

    @property
    def needs_records(self) -> bool:
        """Whether the comparison needs the source's records."""
        return bool(self.revalued_features) or (self.has_other_times and self.needs_same_times)

    @property
    def is_certain(self) -> bool:
        """Whether the model has changed, whatever its predictions turn out to be."""
        inputs = [edit for edit in self.unseen_inputs if not edit.is_suspected]
        parts = (self.features, self.labels, inputs, self.code, self.reset)
        return any(parts) or self.module.is_changed

    @property
    def is_empty(self) -> bool:
        return not (self.is_certain or self.keys or self.variables or self.unseen_inputs)

    def has_edited(self, section: str) -> bool:
        """Return whether any of `keys` is in this section."""
        return any(edit.section == section for edit in self.keys)

    def describe_effects(self) -> list[str]:
        """Describe the edits that may change predictions even if the records keep their values.

        The others only add untrained parts, rename some, or give a module the same logits for any weights.
        """
        effects = sorted(map(str, self.keys - _MODULE_KEYS))
        if self.removed:
            effects.append(f"the job no longer has {list_names(self.removed)}")
        if self.module.difference:
            effects.append(self.module.difference)
        elif self.hides_branches:
            effects.append("the module was edited, and it branches on its data")
        return effects


def find_edits(
    stored: ModelDescription,
    job: ModelDescription,
    reset: Collection[str],
    *,
    reads_log: bool = False,
) -> Edits:
    """Compare two descriptions. Anything that the checkpoint does not record counts as unchanged.

    reads_log: Whether the job's source is an event log.
    """
    features = _edited_features(stored, job)
    module = module_change(stored, job, reset)
    renamed = renamed_inputs(stored, job)

    added = (features & feature_names(job)) - renamed.keys()
    removed = (features & feature_names(stored)).difference(renamed.values())
    edits = Edits(
        features=features,
        added=added,
        removed=(*sorted(removed), *_removed_labels(stored, job)),
        labels=tuple(describe_label_changes(stored, job)),
        new_labels=_new_labels(stored, job),
        variables=frozenset(stored.dense.keys() ^ job.dense.keys()),
        unseen_inputs=(
            *describe_added_inputs(stored, job, added, module),
            *_redefined_labels(stored, job, reset),
        ),
        reset=tuple(reset),
        module=module,
    )
    if not (stored.definition and job.definition) or stored.definition == job.definition:
        return edits
    return _with_edited_definition(edits, stored, job, reads_log=reads_log)


def _with_edited_definition(
    edits: Edits, stored: ModelDescription, job: ModelDescription, *, reads_log: bool
) -> Edits:
    """Add the edits of the job's keys and code."""
    previous = Provenance.decode(stored.definition)
    current = Provenance.decode(job.definition)
    stored_keys, job_keys = comparable_keys(previous.keys, current.keys)
    renamed = renamed_inputs(stored, job)
    stored_keys = with_new_names(stored_keys, renamed)
    if _has_moved_to_or_from_log(stored_keys, job_keys, reads_log=reads_log):
        stored_keys["event_time"] = job_keys.get("event_time")
    key_edits = [*find_key_edits(stored_keys, job_keys)]

    keys = {edit for edit in key_edits if edit.effect is Effect.LAYERS}
    if not previous.has_same_base(current):
        keys.add(_BASE)
    if trained_keep_of(stored) != trained_keep_of(job):
        keys.add(_KEEP)

    reset = {feature.name for feature in job.features or () if feature.is_reset(edits.reset)}
    ignored = (edits.features - renamed.keys()) | reset
    inputs = InputComparer(stored_keys, job_keys, ignored, _has_statistics(stored))
    code = previous.edited_code(current)
    unseen_inputs = (
        *edits.unseen_inputs,
        *inputs.edits(),
        *inputs.edits_of_code(code, is_suspected=False),
        *inputs.edits_of_code(previous.unverified_code(current), is_suspected=True),
        *_undescribed_label_edits(stored, key_edits),
        *_edited_slates(stored, job),
    )

    has_edited_module = _module_name(job_keys) in code or not keys.isdisjoint(_MODULE_KEYS)
    return replace(
        edits,
        keys=frozenset(keys),
        code=code,
        unseen_inputs=tuple(dict.fromkeys(unseen_inputs)),
        hides_branches=has_edited_module and (_may_branch(stored) or _may_branch(job)),
        has_other_times=inputs.has_other_times,
        needs_same_times=inputs.depends_on_times,
    )


def has_same_definition(stored: ModelDescription, job: ModelDescription) -> bool:
    """Return whether a checkpoint is known to come from the job's keys and code."""
    if not (stored.definition and job.definition) or stored.trace != job.trace:
        return False

    edits = find_edits(stored, job, ())
    return not (edits.is_certain or edits.keys)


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


def _removed_labels(stored: ModelDescription, job: ModelDescription) -> list[str]:
    if stored.labels is None or job.labels is None:
        return []
    kept = kept_labels(stored, job).values()
    return [f"the label {name}" for name in stored.labels if name not in kept]


def _knows_label_columns(stored: ModelDescription) -> bool:
    targets = stored.label_targets
    return bool(targets) and all(target.column for target in targets)


def _redefined_labels(
    stored: ModelDescription, job: ModelDescription, reset: Collection[str]
) -> Iterator[InputEdit]:
    """Describe the labels that keep their weights, but predict something else than the examples record."""
    if not _knows_label_columns(stored):
        return

    # Another loss or condition is rejected until the labels' statistics are reset, so that reset is the consent.
    is_rescaled = statistics_variable(stored.targets_by_label) in reset
    for name, keys in redefined_labels(stored, job).items():
        if not (is_rescaled and set(keys).isdisjoint(_QUANTITY_KEYS)):
            yield InputEdit(f"the label {name} has another `{'` and `'.join(keys)}`")


def _undescribed_label_edits(stored: ModelDescription, edits: list[KeyEdit]) -> list[InputEdit]:
    """Find such labels by their keys, for the checkpoint of an earlier release."""
    if _knows_label_columns(stored):
        return []
    of_labels = (edit for edit in edits if edit.section in ("label", "labels"))
    return [InputEdit(str(edit)) for edit in of_labels if edit.key in _QUANTITY_KEYS]


def _edited_slates(stored: ModelDescription, job: ModelDescription) -> Iterator[InputEdit]:
    """Describe other slates for statistics such as an item's rank. Several keys can choose them."""
    slates = [_recipe(model).get("slates", {}).get("value") for model in (stored, job)]
    if _has_statistics(stored) and all(slates) and slates[0]["column"] != slates[1]["column"]:
        yield InputEdit("the statistics have slates of another column")


def _has_moved_to_or_from_log(stored: Keys, job: Keys, *, reads_log: bool) -> bool:
    """Return whether the time column differs only because one of the two reads files, and the other an event log.

    The log has its own column for the same clock, so a job that becomes a closed loop has no edit of its times.
    """
    log_column, _ = EVENT_TIMES["log"]
    was_in_log, is_in_log = (
        (keys.get("event_time") or {}).get("column") == log_column for keys in (stored, job)
    )
    return was_in_log != is_in_log and is_in_log == reads_log


def _has_statistics(model: ModelDescription) -> bool:
    return any(feature.kind == "statistic" for feature in model.features or ())


def _recipe(model: ModelDescription) -> Keys:
    recipe: Keys = json.loads(model.recipe or "{}")
    return recipe


def _module_name(keys: Keys) -> str | None:
    name: str | None = (keys.get("model") or {}).get("module")
    return name


def _may_branch(model: ModelDescription) -> bool:
    """Return whether a module may take another path for real examples than it did when it was traced."""
    if not model.trace:
        return False
    trace = Trace.decode(model.trace)
    return bool(trace.read_tensors) or not trace.steps
