"""Features as a store remembers them: by name, with all that decides what their numbers mean.

A shard does not look into a feature. It keeps rows under slots, and dense variables whose parts have
names; this says what those stood for when they were learned, so that a job that changed can be compared.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

# The slot is in the bits above these of a fid.
_SLOT_BITS = 48


@dataclass(frozen=True, slots=True)
class FeatureDescription:
    """One feature.

    kind, settings, members: what decides its meaning, in words. settings: keys of job files, each with its
    value. members: the features it combines.
    table, slot: where its rows are; None: it is a dense input. in_use: False: the job no longer has
    it, and its slot is reserved as long as its rows may be there.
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
        """TABLE.SLOT, by which its rows are reset; None: it has none."""
        return None if self.slot is None else f"{self.table}.{self.slot}"

    def is_reset(self, reset: Collection[str]) -> bool:
        """Whether its rows begin afresh, by its own name, its slot's or its table's."""
        return any(name in reset for name in (self.name, self.rows, self.table) if name is not None)


Features = tuple[FeatureDescription, ...]


def named_settings(features: Features | None, table: str, slot: int, settings: str) -> str:
    """A slot's settings in words, after the features that are in it: "user: kept for ever"."""
    names = [
        one.name if one.in_use else f"{one.name} (no longer in the job)"
        for one in features or ()
        if (one.table, one.slot) == (table, slot)
    ]
    return f"{', '.join(names)}: {settings}" if names else settings


def slot_of(features: Features | None, name: str, table: str | None = None) -> tuple[int, str]:
    """The slot of a feature, and its table. table: where it is to be. Raises SpecError, with the names there are."""
    found = {one.name: one for one in features or () if table in (None, one.table)}
    known = ", ".join(one.name for one in found.values() if one.slot is not None)
    one = found.get(name)
    if one is None or one.slot is None or one.table is None:
        why = "is a dense input, which has no rows" if one is not None else "is no feature"
        raise SpecError(f"{name!r} {why}; give the number of a slot, or one of: {known or 'none'}")
    return one.slot, one.table


def fid_of(
    features: Features | None, name: str, fid: int, table: str | None = None
) -> tuple[int, str]:
    """The fid of the same value in the slot of a feature, and its table. Raises SpecError: see slot_of()."""
    slot, table = slot_of(features, name, table)
    return slot << _SLOT_BITS | fid & (1 << _SLOT_BITS) - 1, table


def renamed_features(stored: Features, job: Features) -> dict[str, str]:
    """New name -> old name, of features that go on with another's rows.

    Such a feature is new to the store, and was given the slot of one that the job no longer has and
    that meant the same.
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
    """Why features of a job cannot go on with what the store learned of them: by name, one clause.

    reset: names that begin afresh (see FeatureDescription.is_reset), which may differ in any way.
    """
    renamed = renamed_features(stored, job)
    before = {one.name: one for one in stored}
    names = {one.name for one in job if one.in_use}
    owners = {one.rows: one for one in stored if one.rows is not None and one.name not in names}
    shared = {one.rows for one in stored if one.name in names}
    found: dict[str, str] = {}
    changed: set[str] = set()
    # Crosses last: one has changed where a member has.
    for one in sorted((one for one in job if one.in_use), key=lambda one: bool(one.members)):
        known = before.get(renamed.get(one.name, one.name))
        how = ""
        if known is not None:
            how = _changes(known, one, renamed)
            members = [name for name in one.members if name in changed]
            if not how and members:
                how = f"is a {one.kind} of {', '.join(members)}, which changed"
        elif one.rows in owners and one.rows not in shared:
            how = f"has slot {one.slot}, where rows of {owners[one.rows].name} are"
            known = owners[one.rows]
        if not how:
            continue
        changed.add(one.name)
        if not (one.is_reset(reset) or (known is not None and known.is_reset(reset))):
            found[one.name] = how
    return {one.name: found[one.name] for one in job if one.name in found}


def told_changes(
    stored: Features, job: Features, file_order: Sequence[str], reset: Collection[str] = ()
) -> list[str]:
    """What became of the features since the store was written, a line each for order, new and gone.

    file_order: the names as the job file lists them.
    """
    renamed = renamed_features(stored, job)
    before = {one.name: one for one in stored}
    in_use = {one.name for one in stored if one.in_use}
    kept = [one.name for one in stored if one.in_use and one.name in file_order]
    listed = [name for name in file_order if name in in_use]
    lines = []
    if kept != listed:
        lines.append(
            f"features reordered: {', '.join(listed)}; the store knows them by name, nothing changes"
        )
    added = [one for one in job if one.in_use and one.name not in in_use | renamed.keys()]
    new = [one for one in added if one.name not in before or one.is_reset(reset)]
    back = [one for one in added if one not in new]
    if new:
        lines.append(f"features added: {_listed(new)}; what was learned of the others is kept")
    if back:
        lines.append(f"features back: {_listed(back)}, with the rows from before")
    for name, old in renamed.items():
        lines.append(f"feature renamed: {old} is {name} now, and keeps its rows")
    names = {one.name for one in job if one.in_use} | set(renamed.values())
    gone = [one for one in stored if one.in_use and one.name not in names]
    if gone:
        used = {None, *(one.rows for one in job if one.in_use)}
        rows = [one.rows or "" for one in gone if one.rows not in used and not one.is_reset(reset)]
        kept_rows = (
            f"; rows stay reserved until they are dropped (--reset {' --reset '.join(rows)})"
            if rows
            else ""
        )
        lines.append(f"features removed: {', '.join(one.name for one in gone)}{kept_rows}")
    return lines


def reserved_features(stored: Features, job: Features, reset: Collection[str] = ()) -> Features:
    """The features that a job lost and whose rows are still there, as they are to be remembered."""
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
    """How a feature differs, as a clause; empty: it means the same.

    A setting that one of them does not have is not compared.
    """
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
