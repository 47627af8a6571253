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
    def rows(self) -> str | None:
        """The name TABLE.SLOT by which the feature's rows can be reset, or None if it has no rows."""
        return None if self.slot is None else f"{self.table}.{self.slot}"

    def is_reset(self, reset: Collection[str]) -> bool:
        """Return whether `reset` names this feature, its slot or its table."""
        return any(name in reset for name in (self.name, self.rows, self.table) if name is not None)


Features = tuple[FeatureDescription, ...]


def named_settings(features: Features | None, table: str, slot: int, settings: str) -> str:
    """Prefix a description of a slot's settings with the names of the features in that slot."""
    names = [
        one.name if one.in_use else f"{one.name} (no longer in the job)"
        for one in features or ()
        if one.slot == slot and one.table == table
    ]
    return f"{', '.join(names)}: {settings}" if names else settings


def slot_of(features: Features | None, name: str, table: str | None = None) -> tuple[int, str]:
    """Return a feature's slot and table, searching only `table` if given. Raises SpecError if none."""
    found = {one.name: one for one in features or () if table in (None, one.table)}
    known = ", ".join(one.name for one in found.values() if one.slot is not None)
    one = found.get(name)
    if one is None or one.slot is None or one.table is None:
        why = "is a dense input, which has no embeddings" if one is not None else "is not a feature"
        raise SpecError(f"{name!r} {why}; give a slot number or one of: {known or 'none'}")
    return one.slot, one.table


def fid_of(
    features: Features | None, name: str, fid: int, table: str | None = None
) -> tuple[int, str]:
    """Rewrite a feature ID to use the named feature's slot. Return the ID and its table, or raise SpecError."""
    slot, table = slot_of(features, name, table)
    return slot << _SLOT_BITS | fid & (1 << _SLOT_BITS) - 1, table


def renamed_features(stored: Features, job: Features) -> dict[str, str]:
    """Map the new name of each renamed feature to its old name.

    A feature counts as renamed if it is new to the store and has the slot and settings of a removed feature.
    """
    names = {one.name for one in job if one.in_use}
    known = {one.name for one in stored}
    gone = [one for one in stored if one.rows is not None and one.name not in names]
    found: dict[str, str] = {}
    for one in job:
        if not one.in_use or one.name in known:
            continue
        for before in gone:
            if (
                before.rows == one.rows
                and before.name not in found.values()
                and not _changes(before, one, {})
            ):
                found[one.name] = before.name
                break
    return found


def feature_differences(
    stored: Features, job: Features, reset: Collection[str] = ()
) -> dict[str, str]:
    """Map each feature that cannot use its stored weights to the reason, skipping features named in `reset`."""
    renamed = renamed_features(stored, job)
    before = {one.name: one for one in stored}
    names = {one.name for one in job if one.in_use}
    owners = {one.rows: one for one in stored if one.rows is not None and one.name not in names}
    shared = {one.rows for one in stored if one.name in names}
    found: dict[str, str] = {}
    changed: set[str] = set()
    # Check crosses last, because a cross has changed if any of its members has.
    for one in sorted((one for one in job if one.in_use), key=lambda one: bool(one.members)):
        known = before.get(renamed.get(one.name, one.name))
        how = ""
        if known is not None:
            how = _changes(known, one, renamed)
            members = [name for name in one.members if name in changed]
            if not how and members:
                how = f"is a {one.kind} of {', '.join(members)}, which changed"
        elif one.rows in owners and one.rows not in shared:
            how = f"has slot {one.slot}, which holds the embeddings of {owners[one.rows].name}"
            known = owners[one.rows]
        if not how:
            continue
        changed.add(one.name)
        if not (one.is_reset(reset) or (known is not None and known.is_reset(reset))):
            found[one.name] = how
    return {one.name: found[one.name] for one in job if one.name in found}


def describe_changes(
    stored: Features, job: Features, file_order: Sequence[str], reset: Collection[str] = ()
) -> list[str]:
    """Return one message for each way in which features were reordered, added, renamed or removed.

    file_order: The feature names in the order of the job file.
    """
    renamed = renamed_features(stored, job)
    before = {one.name: one for one in stored}
    in_use = {one.name for one in stored if one.in_use}
    kept = [one.name for one in stored if one.in_use and one.name in file_order]
    listed = [name for name in file_order if name in in_use]
    lines = []
    if kept != listed:
        lines.append(
            f"features reordered: {', '.join(listed)}; this has no effect, as they are stored by name"
        )
    added = [one for one in job if one.in_use and one.name not in in_use | renamed.keys()]
    new = [one for one in added if one.name not in before or one.is_reset(reset)]
    back = [one for one in added if one not in new]
    if new:
        lines.append(f"features added: {_listed(new)}; the other features keep their weights")
    if back:
        lines.append(f"features restored: {_listed(back)}, with their earlier embeddings")
    for name, old in renamed.items():
        lines.append(f"feature renamed: {old} is now {name}, and keeps its embeddings")
    names = {one.name for one in job if one.in_use} | set(renamed.values())
    gone = [one for one in stored if one.in_use and one.name not in names]
    if gone:
        used = {None, *(one.rows for one in job if one.in_use)}
        rows = [one.rows or "" for one in gone if one.rows not in used and not one.is_reset(reset)]
        kept_rows = (
            f"; their embeddings are kept until you drop them (--reset {' --reset '.join(rows)})"
            if rows
            else ""
        )
        lines.append(f"features removed: {', '.join(one.name for one in gone)}{kept_rows}")
    return lines


def reserved_features(stored: Features, job: Features, reset: Collection[str] = ()) -> Features:
    """Return the features that were removed from the job but still have stored embeddings, marked unused."""
    names = {one.name for one in job} | set(renamed_features(stored, job).values())
    return tuple(
        replace(one, in_use=False)
        for one in stored
        if one.slot is not None and one.name not in names and not one.is_reset(reset)
    )


def _listed(features: Sequence[FeatureDescription]) -> str:
    return ", ".join(
        one.name if one.slot is None else f"{one.name} (slot {one.slot})" for one in features
    )


def _changes(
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
