"""The changes to a job that its module's weights must follow."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.pytorch.changes.owner_sets import OwnerBits

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.pytorch.changes.trace import Trace

# With this suffix in the stored trace, a reset feature counts as removed and added again.
_RESET = " (reset)"


class JobEdit:
    """The features that differ between two traces.

    new_names: The job's name for each renamed feature, by its stored name.
    reset: The features and variables that start fresh.
    silent: The names of the added, removed and reset features, which are zero when logits are compared.
    changed: The same features, as a set of owners.
    resized: The features with another shape, such as a sequence with another `last`.
    is_rearranged: Whether features were added, removed or reordered.
    """

    def __init__(
        self, old: Trace, new: Trace, new_names: Mapping[str, str], reset: frozenset[str]
    ) -> None:
        self.new_names = new_names
        self.reset = reset
        self.bits = OwnerBits()

        before = {self.name_in_job(entry.feature): entry.shape for entry in old.inputs}
        now = {entry.feature: entry.shape for entry in new.inputs}
        resized = [name for name in now if name in before and before[name] != now[name]]

        self.features = self.bits.several("feature", before | now)
        self.silent = before.keys() ^ now.keys()
        self.changed = self.bits.several("feature", self.silent)
        self.resized = self.bits.several("feature", resized)
        self.is_rearranged = [name.removesuffix(_RESET) for name in before] != [*now]

    def name_in_job(self, stored_feature: str) -> str:
        """Return the name under which a stored feature is compared with the job's features."""
        name = self.new_names.get(stored_feature, stored_feature)
        return name + _RESET if name in self.reset else name
