"""Descriptions of features that are saved with checkpoints, to detect changes to a job's features.

Shards know only slot numbers and named parts of dense variables. These descriptions map both to features.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

# A fid's slot is in the bits above these.
_SLOT_BITS = 48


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
        """Whether the rows in its slot belong to the item feature that its key `of` names."""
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
    found = {feature.name: feature for feature in features or () if table in (None, feature.table)}
    known = ", ".join(feature.name for feature in found.values() if feature.slot is not None)
    feature = found.get(name)
    if feature is None or feature.slot is None or feature.table is None:
        why = (
            "is a dense input, which has no embeddings"
            if feature is not None
            else "is not a feature"
        )
        raise SpecError(f"{name!r} {why}; give a slot number or one of: {known or 'none'}")
    return feature.slot, feature.table


def resolve_fid(
    features: Features | None, name: str, fid: int, table: str | None = None
) -> tuple[int, str]:
    """Rewrite a feature ID to use the named feature's slot. Return the ID and its table, or raise SpecError."""
    slot, table = resolve_slot(features, name, table)
    return slot << _SLOT_BITS | fid & (1 << _SLOT_BITS) - 1, table


def renamed_features(stored: Features, job: Features) -> dict[str, str]:
    """Map the new name of each renamed feature to its old name.

    A feature counts as renamed if it is new to the store and has the slot and settings of a removed feature.
    """
    names = {feature.name for feature in job if feature.in_use}
    known = {feature.name for feature in stored}
    gone = [
        feature
        for feature in stored
        if feature.reset_name is not None and feature.name not in names
    ]
    found: dict[str, str] = {}
    for feature in job:
        if not feature.in_use or feature.name in known:
            continue
        for before in gone:
            if (
                before.reset_name == feature.reset_name
                and before.name not in found.values()
                and not _describe_difference(before, feature, {})
            ):
                found[feature.name] = before.name
                break
    return found


def feature_differences(
    stored: Features, job: Features, reset: Collection[str] = ()
) -> dict[str, str]:
    """Map each feature that cannot use its stored weights to the reason, skipping features named in `reset`."""
    renamed = renamed_features(stored, job)
    before = {feature.name: feature for feature in stored}
    names = {feature.name for feature in job if feature.in_use}
    owners = {
        feature.reset_name: feature
        for feature in stored
        if feature.reset_name is not None and feature.name not in names
    }
    shared = {feature.reset_name for feature in stored if feature.name in names}
    found: dict[str, str] = {}
    changed: set[str] = set()
    # Check crosses last, because a cross has changed if any of its members has.
    for feature in sorted(
        (feature for feature in job if feature.in_use), key=lambda feature: bool(feature.members)
    ):
        known = before.get(renamed.get(feature.name, feature.name))
        how = ""
        if known is not None:
            how = _describe_difference(known, feature, renamed)
            members = [name for name in feature.members if name in changed]
            if not how and members:
                how = f"is a {feature.kind} of {', '.join(members)}, which changed"
        elif feature.reset_name in owners and feature.reset_name not in shared:
            how = f"has slot {feature.slot}, which holds the embeddings of {owners[feature.reset_name].name}"
            known = owners[feature.reset_name]
        if not how:
            continue
        changed.add(feature.name)
        if not (feature.is_reset(reset) or (known is not None and known.is_reset(reset))):
            found[feature.name] = how
    return {feature.name: found[feature.name] for feature in job if feature.name in found}


def describe_changes(
    stored: Features, job: Features, file_order: Sequence[str], reset: Collection[str] = ()
) -> list[str]:
    """Return one message for each way in which features were reordered, added, renamed or removed.

    file_order: The feature names in the order of the job file.
    """
    renamed = renamed_features(stored, job)
    before = {feature.name: feature for feature in stored}
    in_use = {feature.name for feature in stored if feature.in_use}
    kept = [feature.name for feature in stored if feature.in_use and feature.name in file_order]
    listed = [name for name in file_order if name in in_use]
    lines = []
    if kept != listed:
        lines.append(
            f"features reordered: {', '.join(listed)}; this has no effect, as they are stored by name"
        )
    known = in_use | renamed.keys()
    added = [feature for feature in job if feature.in_use and feature.name not in known]
    new = [feature for feature in added if feature.name not in before or feature.is_reset(reset)]
    back = [feature for feature in added if feature.name in before and not feature.is_reset(reset)]
    if new:
        lines.append(
            f"features added: {_format_features(new)}; the other features keep their weights"
        )
    if back:
        lines.append(f"features restored: {_format_features(back)}, with their earlier embeddings")
    for name, old in renamed.items():
        lines.append(f"feature renamed: {old} is now {name}, and keeps its embeddings")
    names = {feature.name for feature in job if feature.in_use} | set(renamed.values())
    gone = [feature for feature in stored if feature.in_use and feature.name not in names]
    if gone:
        used = {None, *(feature.reset_name for feature in job if feature.in_use)}
        rows = [
            feature.reset_name or ""
            for feature in gone
            if feature.reset_name not in used and not feature.is_reset(reset)
        ]
        kept_rows = (
            f"; their embeddings are kept until you drop them (--reset {' --reset '.join(rows)})"
            if rows
            else ""
        )
        lines.append(f"features removed: {', '.join(feature.name for feature in gone)}{kept_rows}")
    return lines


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
    """Describe how a feature differs between the checkpoint store and the job, or return "" if it does not."""
    if stored.kind != job.kind:
        return f"kind is {job.kind} in the job, {stored.kind} in the store"
    before = dict(stored.settings)
    pairs = [(key, value, before[key]) for key, value in job.settings if key in before]
    members = tuple(renamed.get(name, name) for name in job.members)
    pairs.append(("of", ", ".join(members), ", ".join(stored.members)))
    pairs += [
        ("table", str(job.table), str(stored.table)),
        ("slot", str(job.slot), str(stored.slot)),
    ]
    return "; ".join(
        f"{key} is {now} in the job, {was} in the store" for key, now, was in pairs if now != was
    )
