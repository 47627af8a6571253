"""The changes to a job that its module's weights must follow.

An *owner* is a feature or label to which a weight belongs. An OwnerSet is an integer with one bit for each owner, so
0 is the empty set, and the sum of distinct owners is their union. `changed` and `resized` are such sets.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.model.models.pytorch.changes.owner_sets import OwnerBits

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.models.pytorch.changes.owner_sets import OwnerSet
    from trilith.model.models.pytorch.changes.trace import Trace

# With this suffix in the stored trace, a reset feature counts as removed and added again.
_RESET = " (reset)"


class LabelEdit(NamedTuple):
    """A change of the labels. `sources` has the stored position of each of the job's labels, or None."""

    sources: tuple[int | None, ...]
    stored_count: int

    @property
    def is_permutation(self) -> bool:
        return len(self.sources) == self.stored_count and None not in self.sources


class JobEdit:
    """The features and labels that differ between two traces.

    new_names: The job's name for each renamed feature, by its stored name.
    reset: The features and variables that start fresh.
    silent: The names of the added, removed and reset features, which are zero when logits are compared.
    stored_labels, job_labels: The owner of each output. Both are empty if the labels are the same.
    kept_labels, added_labels: The job's labels that are also stored, and its others. Both are 0 if the labels are the same.
    features_and_labels: All features of both traces, and the owners of their outputs.
    changed: The silent features, and the added and removed labels.
    resized: The features with another shape, such as a sequence with another `last`.
    is_rearranged: Whether features or labels were added, removed or reordered.
    """

    def __init__(
        self,
        old: Trace,
        new: Trace,
        new_names: Mapping[str, str],
        labels: LabelEdit | None,
        reset: frozenset[str],
    ) -> None:
        self.new_names = new_names
        self.reset = reset
        self.bits = OwnerBits()

        stored_shapes = {self.name_in_job(entry.feature): entry.shape for entry in old.inputs}
        job_shapes = {entry.feature: entry.shape for entry in new.inputs}
        kept_features = [name for name in job_shapes if name in stored_shapes]
        resized = [name for name in kept_features if stored_shapes[name] != job_shapes[name]]

        self.stored_labels: list[OwnerSet] = []
        self.job_labels: list[OwnerSet] = []
        if labels:
            self._add_labels(labels)
        self.kept_labels = sum(self.stored_labels) & sum(self.job_labels)
        self.added_labels = sum(self.job_labels) & ~self.kept_labels
        all_labels = self.bits.every("label")

        self.features_and_labels = (
            self.bits.several("feature", stored_shapes | job_shapes) | all_labels
        )
        self.silent = stored_shapes.keys() ^ job_shapes.keys()
        self.changed = self.bits.several("feature", self.silent) | (all_labels & ~self.kept_labels)
        self.resized = self.bits.several("feature", resized)

        has_same_features = [name.removesuffix(_RESET) for name in stored_shapes] == [*job_shapes]
        self.is_rearranged = labels is not None or not has_same_features

    @property
    def is_empty(self) -> bool:
        """Whether only the module's code or arguments can have changed."""
        return not (self.is_rearranged or self.changed or self.resized)

    def label_owners(self, affected: OwnerSet) -> OwnerSet:
        """Return the labels that own a weight, given those that it affects.

        A shared weight must have the same owners in both modules, so it belongs to no added or removed label.

        If the weight affects                             its owners are
        all kept labels                                   none
        only some kept labels                             those kept labels
        no kept label, but all labels of one module       none
        no kept label, and not all labels of one module   the labels that it affects
        """
        if kept := affected & self.kept_labels:
            return 0 if kept == self.kept_labels else kept
        affects_all = affected in (sum(self.stored_labels), sum(self.job_labels))
        return 0 if affects_all else affected

    def name_in_job(self, stored_feature: str) -> str:
        """Return the name under which a stored feature is compared with the job's features."""
        name = self.new_names.get(stored_feature, stored_feature)
        return name + _RESET if name in self.reset else name

    def _add_labels(self, labels: LabelEdit) -> None:
        for position in range(labels.stored_count):
            self.stored_labels.append(self.bits.one("label", f"stored {position}"))

        for position, source in enumerate(labels.sources):
            name = f"added {position}" if source is None else f"stored {source}"
            self.job_labels.append(self.bits.one("label", name))
