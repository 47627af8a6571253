"""Descriptions of features that are saved with checkpoints, to detect changes to a job's features.

Shards know only slot numbers and named parts of dense variables. These descriptions map both to features.

In the functions that compare features, `stored` describes those of the checkpoint, and `job` those of the job. `reset`
holds the names of the features, slots (TABLE.SLOT) and tables whose weights the user has asked to drop.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

# A fid's slot is in the bits above these.
_SLOT_BITS = 48
_IDENTITY_MASK = (1 << _SLOT_BITS) - 1


@dataclass(frozen=True, slots=True)
class FeatureDescription:
    """The stored description of one feature.

    kind, settings: The feature's type and its job-file keys with their values. members: The features it
        combines.
    table, slot: The location of its rows, or None for a dense input.
    in_use: False if the job has dropped the feature. Its slot stays reserved while its rows may exist.
    """

    name: str
    kind: str
    settings: tuple[tuple[str, str], ...]
    table: str | None = None
    slot: int | None = None
    members: tuple[str, ...] = ()
    in_use: bool = True

    @property
    def reset_name(self) -> str | None:
        """The name TABLE.SLOT by which the feature's rows can be reset, or None if it has no rows."""
        return None if self.slot is None else f"{self.table}.{self.slot}"

    @property
    def borrows_rows(self) -> bool:
        """Whether the rows in its slot belong to another feature: the item feature in `members` (the job-file key `of`)."""
        return self.kind in ("history", "sequence") and bool(self.members)

    def is_reset(self, reset: Collection[str]) -> bool:
        """Return whether `reset` names this feature, its slot or its table."""
        return any(
            name in reset for name in (self.name, self.reset_name, self.table) if name is not None
        )


Features = tuple[FeatureDescription, ...]


def prefix_feature_names(
    features: Features | None, table: str, settings: Mapping[int, str]
) -> dict[int, str]:
    """Prefix the description of each slot's settings with the names of the features in that slot."""
    names: dict[int | None, list[str]] = {}
    for feature in features or ():
        if feature.table == table:
            name = feature.name if feature.in_use else f"{feature.name} (no longer in the job)"
            names.setdefault(feature.slot, []).append(name)
    return {
        slot: f"{', '.join(names[slot])}: {text}" if slot in names else text
        for slot, text in settings.items()
    }


def resolve_slot(features: Features | None, name: str, table: str | None = None) -> tuple[int, str]:
    """Return a feature's slot and table, searching only `table` if given. Raises SpecError if none."""
    by_name = {
        feature.name: feature for feature in features or () if table in (None, feature.table)
    }
    choices = ", ".join(feature.name for feature in by_name.values() if feature.slot is not None)
    feature = by_name.get(name)
    if feature is None or feature.slot is None or feature.table is None:
        why = (
            "is a dense input, which has no embeddings"
            if feature is not None
            else "is not a feature"
        )
        raise SpecError(f"{name!r} {why}; give a slot number or one of: {choices or 'none'}")
    return feature.slot, feature.table


def resolve_fid(
    features: Features | None, name: str, fid: int, table: str | None = None
) -> tuple[int, str]:
    """Rewrite a feature ID to use the named feature's slot. Return the ID and its table, or raise SpecError."""
    slot, table = resolve_slot(features, name, table)
    return (slot << _SLOT_BITS) | (fid & _IDENTITY_MASK), table


def renamed_features(stored: Features, job: Features) -> dict[str, str]:
    """Map the new name of each renamed feature to its old name.

    A feature counts as renamed if it is new to the store and has the slot and settings of a removed feature.
    """
    stored_names = {feature.name for feature in stored}
    removed = _removed_with_rows(stored, job)

    old_names: dict[str, str] = {}
    for feature in _in_use(job):
        if feature.name in stored_names:
            continue
        for old in removed:
            has_same_slot = old.reset_name == feature.reset_name
            is_taken = old.name in old_names.values()
            if (
                has_same_slot
                and not is_taken
                and not _describe_difference(old, feature, renamed={})
            ):
                old_names[feature.name] = old.name
                break
    return old_names


def _in_use(features: Features) -> list[FeatureDescription]:
    return [feature for feature in features if feature.in_use]


def _names_in_use(features: Features) -> set[str]:
    return {feature.name for feature in features if feature.in_use}


def _removed_with_rows(stored: Features, job: Features) -> list[FeatureDescription]:
    """Return the stored features that have embeddings, and whose names the job does not use."""
    job_names = _names_in_use(job)
    return [old for old in stored if old.reset_name is not None and old.name not in job_names]


def _vacated_slots(stored: Features, job: Features) -> dict[str | None, FeatureDescription]:
    """Map each slot (TABLE.SLOT) that holds only a removed feature's embeddings to that feature."""
    job_names = _names_in_use(job)
    kept_slots = {old.reset_name for old in stored if old.name in job_names}
    removed = _removed_with_rows(stored, job)
    return {old.reset_name: old for old in removed if old.reset_name not in kept_slots}


def feature_differences(
    stored: Features, job: Features, reset: Collection[str] = ()
) -> dict[str, str]:
    """Map each feature that cannot use its stored weights to the reason, skipping features named in `reset`."""
    renamed = renamed_features(stored, job)
    stored_by_name = {feature.name: feature for feature in stored}
    vacated = _vacated_slots(stored, job)

    reasons: dict[str, str] = {}
    # A feature that is reset gets no reason, but it still counts as changed for the crosses that contain it.
    changed: set[str] = set()
    # Check crosses last, because a cross has changed if any of its members has.
    for feature in sorted(_in_use(job), key=lambda feature: bool(feature.members)):
        old = stored_by_name.get(renamed.get(feature.name, feature.name))
        if old is not None:
            reason = _describe_difference(old, feature, renamed)
            changed_members = [name for name in feature.members if name in changed]
            if changed_members and not reason:
                reason = f"is a {feature.kind} of {', '.join(changed_members)}, which changed"
        elif feature.reset_name in vacated:
            old = vacated[feature.reset_name]
            reason = f"has slot {feature.slot}, which holds the embeddings of {old.name}"
        else:
            continue  # a new feature, which inherits no embeddings

        if reason:
            changed.add(feature.name)
            if not (feature.is_reset(reset) or old.is_reset(reset)):
                reasons[feature.name] = reason

    # Report the features in the job's order.
    return {feature.name: reasons[feature.name] for feature in job if feature.name in reasons}


def describe_changes(
    stored: Features, job: Features, file_order: Sequence[str], reset: Collection[str] = ()
) -> list[str]:
    """Return one message for each way in which features were reordered, added, renamed or removed.

    file_order: The feature names in the order of the job file.
    """
    renamed = renamed_features(stored, job)
    lines = _describe_reordering(stored, file_order)
    lines += _describe_additions(stored, job, renamed, reset)
    for name, old_name in renamed.items():
        lines.append(f"feature renamed: {old_name} is now {name}, and keeps its embeddings")
    return lines + _describe_removals(stored, job, renamed, reset)


def _describe_reordering(stored: Features, file_order: Sequence[str]) -> list[str]:
    old_order = [feature.name for feature in _in_use(stored) if feature.name in file_order]
    new_order = [name for name in file_order if name in old_order]
    if new_order == old_order:
        return []
    return [
        f"features reordered: {', '.join(new_order)}; this has no effect, as they are stored by name"
    ]


def _describe_additions(
    stored: Features, job: Features, renamed: Mapping[str, str], reset: Collection[str]
) -> list[str]:
    """Describe the new features, and those that return to embeddings that the store has kept."""
    stored_names = {feature.name for feature in stored}
    continued = _names_in_use(stored) | renamed.keys()
    added = []
    restored = []
    for feature in _in_use(job):
        if feature.name in continued:
            continue
        if feature.name in stored_names and not feature.is_reset(reset):
            restored.append(feature)
        else:
            added.append(feature)

    lines = []
    if added:
        lines.append(
            f"features added: {_format_features(added)}; the other features keep their weights"
        )
    if restored:
        lines.append(
            f"features restored: {_format_features(restored)}, with their earlier embeddings"
        )
    return lines


def _describe_removals(
    stored: Features, job: Features, renamed: Mapping[str, str], reset: Collection[str]
) -> list[str]:
    """Describe the removed features, and how to drop the embeddings that no feature uses any more."""
    continued = _names_in_use(job) | set(renamed.values())
    removed = [feature for feature in _in_use(stored) if feature.name not in continued]
    if not removed:
        return []

    used_slots = {feature.reset_name for feature in _in_use(job)}
    kept_slots = [feature.reset_name for feature in removed if not feature.is_reset(reset)]
    flags = [f"--reset {slot}" for slot in kept_slots if slot and slot not in used_slots]

    line = f"features removed: {', '.join(feature.name for feature in removed)}"
    if flags:
        line += f"; their embeddings are kept until you drop them ({' '.join(flags)})"
    return [line]


def removed_stored_features(
    stored: Features, job: Features, reset: Collection[str] = ()
) -> Features:
    """Return the features that were removed from the job but still have stored embeddings, marked unused."""
    names = {feature.name for feature in job} | set(renamed_features(stored, job).values())
    return tuple(
        replace(feature, in_use=False)
        for feature in stored
        if feature.slot is not None and feature.name not in names and not feature.is_reset(reset)
    )


def _format_features(features: Sequence[FeatureDescription]) -> str:
    return ", ".join(
        feature.name if feature.slot is None else f"{feature.name} (slot {feature.slot})"
        for feature in features
    )


def _describe_difference(
    stored: FeatureDescription, job: FeatureDescription, renamed: Mapping[str, str]
) -> str:
    """Describe how a feature differs between the checkpoint store and the job, or return "" if it does not.

    Only settings that both descriptions have are compared.
    renamed: The old name of each renamed feature, so that renaming a member does not count as a change.
    """
    if stored.kind != job.kind:
        return f"kind is {job.kind} in the job, {stored.kind} in the store"

    stored_settings = dict(stored.settings)
    # Each comparison is (key, value in the job, value in the store).
    comparisons = [
        (key, value, stored_settings[key]) for key, value in job.settings if key in stored_settings
    ]
    members = tuple(renamed.get(name, name) for name in job.members)
    comparisons += [
        ("of", ", ".join(members), ", ".join(stored.members)),
        ("table", str(job.table), str(stored.table)),
        ("slot", str(job.slot), str(stored.slot)),
    ]
    return "; ".join(
        f"{key} is {now} in the job, {was} in the store"
        for key, now, was in comparisons
        if now != was
    )
