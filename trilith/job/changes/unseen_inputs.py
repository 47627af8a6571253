"""Find the edits that give trained weights other inputs. The stored examples are prepared, so they cannot show these.

The keys in this module are results of job.changes.keys.comparable_keys().
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from trilith.job.changes.keys import Effect, KeyEdit, find_key_edits

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.job.changes.keys import Keys
    from trilith.ps.store.changes.module_change import ModuleChange
    from trilith.ps.store.description import ModelDescription

_CLOCK_KINDS = ("hour_of_day", "day_of_week")


class InputEdit(NamedTuple):
    """An edit that may give trained weights other inputs.

    description: A phrase for the user.
    features: The features whose new values show the edit's effect (job.changes.reread), or None if nothing shows it.
    is_suspected: Whether the checkpoint does not record enough to tell, so that only other values prove the edit.
    """

    description: str
    features: frozenset[str] | None = None
    is_suspected: bool = False

    @classmethod
    def of_feature(cls, name: str, description: str) -> InputEdit:
        return cls(description, frozenset([name]))


def describe_added_inputs(
    stored: ModelDescription, job: ModelDescription, added: Collection[str], module: ModuleChange
) -> Iterator[InputEdit]:
    """Describe the added features that affect predictions at once. New embeddings are too small for that."""
    is_module = bool(job.trace)
    stored_features = stored.features or ()
    trained_slots = {feature.reset_name for feature in stored_features}
    histories = {feature.members for feature in stored_features if feature.kind == "history"}

    for feature in job.features or ():
        # In a PyTorch module, only the features in `unweighted` affect the logits at once.
        is_hidden = is_module and feature.name not in module.unweighted
        is_empty = feature.kind == "history" and feature.members not in histories
        if feature.name not in added or is_hidden or is_empty:
            continue

        # `reset_name` is the TABLE.SLOT of a feature's rows. A feature without a slot is a dense input.
        if feature.slot is not None and feature.reset_name in trained_slots:
            description = f"the added feature {feature.name} starts with trained embeddings"
            yield InputEdit.of_feature(feature.name, description)
        elif feature.slot is None and is_module:
            # An added number has no scale until training has learned one, so its values show nothing yet.
            yield InputEdit(f"the module uses the added feature {feature.name} without new weights")


@dataclass(frozen=True, slots=True)
class InputComparer:
    """Compares how two definitions turn records into examples.

    ignored: The features that are added, removed or reset.
    has_statistics: Whether the stored model has statistics, which its slates may imply.
    """

    stored: Keys
    job: Keys
    ignored: Collection[str] = ()
    has_statistics: bool = False

    def edits(self) -> Iterator[InputEdit]:
        """Describe the edited keys whose effect is VALUES or UNMEASURABLE, except those that nothing trained reads."""
        for edit in find_key_edits(self.stored, self.job):
            if edit.section == "features" and edit.entry in self.ignored:
                continue
            if edit.effect is Effect.VALUES:
                yield from self._edited_values(edit)
            elif edit.effect is Effect.UNMEASURABLE:
                yield InputEdit(str(edit))

    def edits_of_code(
        self, functions: Collection[str], *, is_suspected: bool
    ) -> Iterator[InputEdit]:
        """Describe the computed columns that run any of these functions."""
        for name, column in self.job["computed"].items():
            if column["function"] in functions:
                for edit in self._edited_columns({name}, f"{column['function']} was edited"):
                    yield edit._replace(is_suspected=is_suspected)

    @property
    def has_other_times(self) -> bool:
        """Whether the job may give the same records other event times."""
        return _time_keys(self.stored) != _time_keys(self.job)

    @property
    def depends_on_times(self) -> bool:
        """Whether the stored model has state or embeddings whose age matters."""
        has_ages = any(
            feature.get("ttl") or feature.get("attribute_of") or feature.get("kind") == "history"
            for feature in self.stored["features"].values()
        )
        is_recommender = self.stored.get("candidates") or "user" in (self.stored.get("model") or {})
        return has_ages or self.has_statistics or bool(is_recommender)

    @property
    def _kept_features(self) -> Keys:
        features = self.job["features"]
        return {name: features[name] for name in features if name not in self.ignored}

    def _edited_values(self, edit: KeyEdit) -> Iterator[InputEdit]:
        match edit.section:
            case "features":
                yield from self._edited_feature(edit)
            case "computed":
                yield from self._edited_computation(edit.entry)
            case "explode":
                yield from self._edited_lists(str(edit))
            case "event_time":
                yield from self._edited_times()
            case "pairs":
                yield from self._edited_boundaries()
            case "missing":
                yield InputEdit(str(edit), frozenset(self._kept_features))
            case _:
                yield InputEdit(str(edit))

    def _edited_feature(self, edit: KeyEdit) -> Iterator[InputEdit]:
        stored = self.stored["features"][edit.entry]
        feature = self.job["features"][edit.entry]

        # Without `truncate`, a record with too many values is rejected instead of changed.
        if edit.key == "truncate" or (edit.key == "max_values" and not feature.get("truncate")):
            return
        # The stored examples can be cut to a shorter length.
        if edit.key == "last" and 0 < feature.get("last", 0) < stored.get("last", 0):
            yield InputEdit(str(edit), frozenset())
        else:
            yield InputEdit.of_feature(edit.entry, str(edit))

    def _edited_computation(self, column: str) -> Iterator[InputEdit]:
        # A computed column hides the source's column of the same name.
        if column not in self.stored["computed"]:
            change = "is now computed"
        elif column not in self.job["computed"]:
            change = "is no longer computed"
        else:
            change = "has another function or other arguments"
        yield from self._edited_columns({column}, f"the column {column} {change}")

    def _edited_columns(self, columns: set[str], description: str) -> Iterator[InputEdit]:
        """Describe other values in these columns, and in all columns that are computed from them."""
        # A function can read only the computed columns that precede it.
        for name, computed in self.job["computed"].items():
            if not columns.isdisjoint(computed.get("of", ())):
                columns = columns | {name}

        readers = frozenset(
            name
            for name, feature in self._kept_features.items()
            if not columns.isdisjoint([feature.get("column") or name, feature.get("weights")])
        )
        if not columns.isdisjoint(self._columns_beyond_features()):
            yield InputEdit(description)
        elif readers:
            yield InputEdit(description, readers)

    def _columns_beyond_features(self) -> list[str]:
        """Return the columns of the stored model's labels, times and averages."""
        sections = [self.stored.get("label"), self.stored.get("event_time")]
        sections += self.stored["labels"].values()
        columns = [section.get("column") for section in sections if section]

        statistics = self.stored.get("statistics")
        return [*columns, *(statistics.get("mean", ()) if isinstance(statistics, dict) else ())]

    def _edited_lists(self, description: str) -> Iterator[InputEdit]:
        stored = _exploded_lists(self.stored["explode"])
        job = _exploded_lists(self.job["explode"])

        # The first list has the items, which determine the examples and their labels.
        if next(iter(stored.items())) != next(iter(job.items())):
            yield InputEdit(description)
        else:
            edited = {name for name in stored | job if stored.get(name) != job.get(name)}
            yield from self._edited_columns(edited, description)

    def _edited_times(self) -> Iterator[InputEdit]:
        features = self._kept_features
        clocks = frozenset(name for name in features if features[name].get("kind") in _CLOCK_KINDS)
        if self.has_other_times and (clocks or self.depends_on_times):
            yield InputEdit("the key `event_time` has changed", clocks)

    def _edited_boundaries(self) -> Iterator[InputEdit]:
        """Describe the numbers whose pair counts are looked up in other buckets than before."""
        stored = _pair_boundaries(self.stored)
        job = _pair_boundaries(self.job)
        if stored is None or job is None:
            return

        for name in self._kept_features:
            if stored.get(name) != job.get(name):
                yield InputEdit(f"the feature {name} has other `pairs.boundaries`")


def _exploded_lists(explode: Keys) -> dict[str, str]:
    """Map each column that `explode` creates to the source's column with its lists, or to "" for the positions."""
    lists = dict(explode["columns"])
    return {**lists, explode["position"]: ""} if explode.get("position") else lists


def _pair_boundaries(keys: Keys) -> dict[str, list[float]] | None:
    """Return the bucket boundaries by feature, or None if the job counts no pairs."""
    pairs = keys.get("pairs")
    if isinstance(pairs, dict):
        return pairs.get("boundaries") or {}
    return {} if pairs == "auto" else None


def _time_keys(keys: Keys) -> Keys:
    section = keys.get("event_time") or {}
    return {key: value for key, value in section.items() if value not in (None, "auto")}
