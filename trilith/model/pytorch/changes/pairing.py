"""Find the stored variable that each of the job's variables continues."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.pytorch.changes.matching import match_equal_keys, with_counts
from trilith.model.pytorch.changes.owner_sets import are_nested

if TYPE_CHECKING:
    from collections.abc import Hashable

    from trilith.model.pytorch.changes.job_edit import JobEdit
    from trilith.model.pytorch.changes.version import Version


def pair_by_name(old: Version, new: Version, edit: JobEdit) -> dict[str, str]:
    """Return each variable's stored name. The members of a list of layers follow their owners."""
    sources: dict[str, str] = {}
    if old.first_results and new.first_results:
        sources = match_equal_keys(_name_keys(old, edit), _name_keys(new, edit), sources)

    free = old.axes.keys() - sources.values()
    for name in new.axes:
        if name in free and name not in sources and _is_same_layer(name, old, new, edit):
            sources[name] = name
    return sources


def _name_keys(version: Version, edit: JobEdit) -> dict[str, Hashable]:
    """Return each variable's name without list indexes, its owners and its rank."""
    keys = {}
    for name, axes in version.axes.items():
        words = ["" if word.isdecimal() else word for word in name.split(".")]
        path = tuple(edit.new_names.get(word, word) for word in words)
        keys[name] = (path, version.owners_of(name), len(axes))
    return with_counts(keys)


def _is_same_layer(name: str, old: Version, new: Version, edit: JobEdit) -> bool:
    """Return False if a name has passed to another kind of layer, or to the layer of another feature."""
    before = old.owners_of(name)
    now = new.owners_of(name)
    is_replaced = (before | now) & edit.changed and not are_nested(before, now)
    return len(old.axes[name]) == len(new.axes[name]) and not is_replaced
