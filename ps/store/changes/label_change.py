"""Match a job's labels with those of a checkpoint (docs/guides/labels.md#change-the-labels)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.base.units import WarningMessage
from trilith.ps.features import renamed_features

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.ps.features import FeatureDescription
    from trilith.ps.labels import LabelTarget
    from trilith.ps.store.description import ModelDescription

_PAIR_COUNT = "pair count"
# The kinds of features whose names contain the label that they count.
COUNT_KINDS = ("statistic", _PAIR_COUNT)


class _Identity(NamedTuple):
    """The keys of a label that renaming it leaves unchanged. `given` is the label on which it is conditional."""

    column: str
    positive_if: str | None
    loss: str
    given: _Identity | None


def label_sources(stored: ModelDescription, job: ModelDescription) -> tuple[int | None, ...] | None:
    """Return the stored position of each of the job's labels, or None for a new label.

    A label continues the stored label that predicts the same quantity, or else the one with its name. The only label
    of a job always continues the only stored label. The whole result is None if either model's labels are unknown.
    """
    if stored.labels is None or job.labels is None:
        return None
    if len(stored.labels) == len(job.labels) == 1:
        return (0,)

    # Each candidate is a pair of a label of the job and a stored label.
    same_name = [(name, name) for name in job.labels if name in stored.labels]
    stored_identities = _identities(stored)
    same_quantity = [
        (new, old)
        for new, identity in _identities(job).items()
        for old, stored_identity in stored_identities.items()
        if identity == stored_identity
    ]

    # The best evidence is that both agree. The checkpoints of earlier releases do not record the labels' columns, so
    # their quantities are only assumed, and a name alone is then the best evidence.
    knows_columns = all(target.column for target in stored.label_targets)
    certain = [pair for pair in same_name if pair in same_quantity or not knows_columns]

    # Take the pairs in the order of their evidence, and use each label at most once.
    positions: dict[str, int] = {}
    for new, old in (*certain, *same_quantity, *same_name):
        position = stored.labels.index(old)
        if new not in positions and position not in positions.values():
            positions[new] = position
    return tuple(positions.get(name) for name in job.labels)


def kept_labels(stored: ModelDescription, job: ModelDescription) -> dict[str, str]:
    """Map each of the job's labels that continues a stored label to its stored name."""
    sources = label_sources(stored, job)
    if sources is None or stored.labels is None or job.labels is None:
        return {}

    pairs = zip(job.labels, sources, strict=True)
    return {name: stored.labels[source] for name, source in pairs if source is not None}


def redefined_labels(stored: ModelDescription, job: ModelDescription) -> dict[str, list[str]]:
    """Map each kept label whose keys have changed to the names of those keys."""
    if not (stored.label_targets and job.label_targets):
        return {}

    kept = kept_labels(stored, job)
    changes = {}
    for name, stored_name in kept.items():
        before = stored.targets_by_label[stored_name]
        now = job.targets_by_label[name]
        # `given` names the label on which this one is conditional, so compare it by its stored name. A new label gets
        # "", which matches no stored one.
        if now.given is not None:
            now = now._replace(given=kept.get(now.given, ""))
        # Ignore the keys that the checkpoint of an earlier release lacks.
        if before.column is None:
            now = now._replace(column=None, positive_if=None)

        values = zip(now._fields, before, now, strict=True)
        if keys := [key for key, old, new in values if old != new]:
            changes[name] = keys
    return changes


def describe_label_changes(stored: ModelDescription, job: ModelDescription) -> list[str]:
    """Return a note for each change to the labels. The list is empty if they are unchanged or unknown."""
    if stored.labels is None or job.labels is None:
        return []

    kept = kept_labels(stored, job)
    notes = []
    if added := [name for name in job.labels if name not in kept]:
        notes.append(f"labels added: {', '.join(added)}; they start untrained")
    if removed := [name for name in stored.labels if name not in kept.values()]:
        notes.append(f"labels removed: {', '.join(removed)}; their own weights are dropped")
    stored_order = [name for name in stored.labels if name not in removed]
    if list(kept.values()) != stored_order:
        notes.append(f"labels reordered: {', '.join(job.labels)}; each keeps its weights")

    # The targets that are recovered from the checkpoint of an earlier release are partly assumed.
    is_recorded = all(target.column for target in stored.label_targets)
    redefined = redefined_labels(stored, job) if is_recorded else {}
    for name, stored_name in kept.items():
        if name in redefined:
            notes.append(
                WarningMessage(
                    f"label changed: {name} has another {' and '.join(redefined[name])}, and starts from "
                    f"the weights that were trained for {stored_name}"
                )
            )
        elif name != stored_name:
            notes.append(f"label renamed: {stored_name} is now {name}, and keeps its weights")

    # A deepfm with several labels has a variable LABEL.pairs for each.
    has_pair_weights = any(f"{name}.pairs" in stored.dense for name in kept.values())
    if has_pair_weights and not job.has_several_labels:
        notes.append(
            f"the predictions of {job.labels[0]} change, because a deepfm with one label has no weights "
            "for its pairwise products; to avoid this, keep a second label with `weight: 0`"
        )

    if kept.get(job.labels[0]) != stored.labels[0]:
        notes.append(
            f"the first label is now {job.labels[0]} instead of {stored.labels[0]}; the first label gives "
            "`probabilities`, ranks candidates by default, and fills any histories"
        )
    return notes


def renamed_inputs(stored: ModelDescription, job: ModelDescription) -> dict[str, str]:
    """Map the new name of each renamed feature, statistic and pair count to its stored name."""
    features = renamed_features(stored.features or (), job.features or ())
    return features | renamed_counts(stored, job)


def renamed_counts(stored: ModelDescription, job: ModelDescription) -> dict[str, str]:
    """Map the statistics and pair counts of renamed labels and features to their stored names.

    A count's name consists of the features that it counts by, a label, and a measure:

        "user & item click rate 1h" = "user & item " + "click " + "rate 1h"

    Its stored name therefore has the stored names of those features and of that label, and the same measure.
    """
    stored_names = {feature.name for feature in stored.features or ()}
    counts = [entry for entry in job.features or () if entry.kind in COUNT_KINDS]
    features = renamed_features(stored.features or (), job.features or ())
    labels = kept_labels(stored, job)

    renamed = {}
    for count in counts:
        label, measure = _split_count_name(count, labels, job)
        stored_label = "" if label is None else _label_prefix(count, labels[label], stored)
        stored_name = _key_prefix(count, features) + stored_label + measure
        if stored_name in stored_names and stored_name != count.name:
            renamed[count.name] = stored_name
    return renamed


def _split_count_name(
    count: FeatureDescription, labels: Collection[str], job: ModelDescription
) -> tuple[str | None, str]:
    """Return the label and the measure in a count's name, such as ("click", "rate 1h").

    If the name has none of `labels`, the label is None, and the measure is everything after the features.
    """
    after_key = count.name.removeprefix(_key_prefix(count, renamed={}))

    # A label's name may start with that of another, so the longest is tried first.
    for label in sorted(labels, key=len, reverse=True):
        prefix = _label_prefix(count, label, job)
        measure = after_key.removeprefix(prefix)
        # A mean is named after a column, which may have the name of a label.
        is_column_mean = measure.startswith("mean ")
        if after_key.startswith(prefix) and not is_column_mean:
            return label, measure
    return None, after_key


def _key_prefix(count: FeatureDescription, renamed: Mapping[str, str]) -> str:
    """Return the part of a count's name that lists its features, with those in `renamed` replaced.

    The setting `ids` lists the features. "a, b" gives "a & b ", and the ordered key "a, b, after" gives "a > b ".
    """
    ids = dict(count.settings).get("ids", "").split(", ")
    names = [renamed.get(name, name) for name in ids]
    is_ordered = len(names) > 1 and names[-1] == "after"
    key = " > ".join(names[:-1]) if is_ordered else " & ".join(names)
    return f"{key} "


def _label_prefix(count: FeatureDescription, label: str, model: ModelDescription) -> str:
    """Return the label's part of a count's name. Pair counts name their label only if there are several."""
    omits_label = count.kind == _PAIR_COUNT and not model.has_several_labels
    return "" if omits_label else f"{label} "


def _identities(model: ModelDescription) -> dict[str, _Identity]:
    targets = model.targets_by_label
    return {name: _identity(name, targets) for name in targets}


def _identity(name: str, targets: dict[str, LabelTarget]) -> _Identity:
    """Return a label's identity. An unknown column is assumed to have the label's name, which is the default."""
    target = targets[name]
    given = None if target.given is None else _identity(target.given, targets)
    return _Identity(target.column or name, target.positive_if, target.loss, given)
