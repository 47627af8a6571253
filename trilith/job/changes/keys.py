"""Find the edited keys of a model's definition, and how each can affect a trained model.

A key that `_EFFECTS` does not list counts as unmeasurable, so a new key needs consent until it is classified.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import is_dataclass
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

from trilith.base.section import declared_keys
from trilith.job.errors import JobFileError
from trilith.job.schema.document import Document
from trilith.job.schema.job_file import validate_job

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

Keys = dict[str, Any]


class Effect(Enum):
    """The way in which an edit of a key reaches the predictions, which decides how it is checked."""

    # It affects only further training, or a rule of serving on which no weight depends.
    NONE = auto()
    # A checkpoint describes the result, so the edit shows as other features, labels, tables or variables.
    DESCRIBED = auto()
    # It changes the computation on prepared examples, so the stored examples show it.
    LAYERS = auto()
    # It changes how records become examples, so only the source's records can show it (job.changes.unseen_inputs).
    VALUES = auto()
    # No comparison can show it.
    UNMEASURABLE = auto()


# The keys of a recommender's `model`, and of a feed's `candidates`.
_RECOMMENDER = {
    Effect.NONE: "guest repeats event weights count_reloads catalog_only",
    Effect.DESCRIBED: "neighbors history",
    Effect.UNMEASURABLE: "user item",
}
_LABEL = {
    Effect.NONE: "delay known_at weight",
    Effect.DESCRIBED: ". name column positive_if loss given",
}
# The keys of each section by their effect. "." is the section itself, when it is added, removed or of another kind.
# "*" is the section and all keys that are not listed.
_EFFECTS: dict[str, dict[Effect, str]] = {
    "job": {Effect.NONE: "*"},
    "source": {Effect.NONE: "*"},
    "event_time": {Effect.VALUES: ". column unit format zone records_per_s"},
    "explode": {
        Effect.NONE: "max_items",
        Effect.VALUES: "columns position",
        Effect.UNMEASURABLE: ". separator positive_in positive_at first_place label_after",
    },
    "label": _LABEL,
    "labels": _LABEL,
    "negatives": {Effect.NONE: ". keep correction draw"},
    "weight": {Effect.NONE: ". column counts"},
    "features": {
        Effect.NONE: "ttl admission learning_rate keep_names ignore_invalid",
        Effect.DESCRIBED: (
            ". name kind slot table column weights pooling of by utc_offset_hours boundaries buckets "
            "mean scale size unit_length encoder revision prompt max_tokens"
        ),
        Effect.VALUES: (
            "aligned_with date_format number_format missing transform zone separator padding "
            "oldest_first last max_values truncate"
        ),
        Effect.UNMEASURABLE: "in_requests attribute_of",
    },
    "computed": {Effect.VALUES: ". function of"},
    "missing": {Effect.VALUES: "."},
    "slates": {Effect.DESCRIBED: ". column items"},
    "statistics": {Effect.DESCRIBED: ". of windows count mean", Effect.LAYERS: "stacking"},
    "pairs": {Effect.NONE: "max_rows", Effect.DESCRIBED: "of", Effect.VALUES: ". boundaries"},
    "model": {
        Effect.NONE: f"device threads served_by stride {_RECOMMENDER[Effect.NONE]}",
        Effect.DESCRIBED: f"dim {_RECOMMENDER[Effect.DESCRIBED]}",
        Effect.LAYERS: ". kind hidden experts cross_layers rank structure module arguments raw_logits",
        Effect.UNMEASURABLE: _RECOMMENDER[Effect.UNMEASURABLE],
    },
    "bandit": {
        Effect.NONE: "memory",
        Effect.LAYERS: ". attributes context_size",
        Effect.UNMEASURABLE: "item",
    },
    "candidates": _RECOMMENDER | {Effect.LAYERS: "."},
    # The paths are absolute, so Provenance.has_same_base() compares them.
    "base": {Effect.NONE: "look_every", Effect.DESCRIBED: ". job store"},
    "calibration": {Effect.NONE: "memory", Effect.DESCRIBED: ".", Effect.LAYERS: "by values"},
    "tables": {
        Effect.NONE: "capacity_rows on_full remembered_fids admission_window served_as",
        Effect.DESCRIBED: ". optimizer initializer dim",
    },
    "dense": {Effect.NONE: "clip_norm weight_decay warm_up_steps", Effect.DESCRIBED: ". optimizer"},
    "train": {
        Effect.NONE: (
            ". grain batch_size precision keep_adapting passes early_stopping replay max_examples "
            "shards memory on_full metrics max_jump max_unusable prefetch_batches standbys workers "
            "active_workers max_drift max_wait"
        ),
        Effect.DESCRIBED: "seed",
        Effect.LAYERS: "initial_bias floor",
    },
    "serve": {Effect.NONE: ". uncertainty random_share recommend value"},
    "guard": {Effect.NONE: ". columns"},
}
# These sections hold named entries, each of which has the section's keys.
_WITH_ENTRIES = ("features", "labels", "computed", "tables")


class KeyEdit(NamedTuple):
    """A key whose value differs between two definitions.

    entry: The name of the feature, label, computed column or table, or "" in another section.
    key: The key in the section or entry, or "." if the whole of it differs.
    """

    section: str
    entry: str
    key: str

    @property
    def effect(self) -> Effect:
        return effect_of(self.section, self.key) or Effect.UNMEASURABLE

    def __str__(self) -> str:
        if self.section == "features":
            return f"the feature {self.entry} has another `{self.key}`"
        path = ".".join(name for name in self if name not in ("", "."))
        return f"the key `{path}` has changed"


def effect_of(section: str, key: str) -> Effect | None:
    """Return the effect of a section's key, or None if it is not listed."""
    effects = _EFFECTS.get(section, {})
    listed = (effect for effect, keys in effects.items() if {key, "*"} & {*keys.split()})
    return next(listed, None)


def comparable_keys(stored: Keys, job: Keys) -> tuple[Keys, Keys]:
    """Return two definitions in which equal values are spelled alike, and all defaults are filled in.

    The features and labels become mappings by name, because their order has no effect on a weight.
    """
    try:
        return _by_name(_validated(stored)), _by_name(_validated(job))
    except JobFileError:  # another release may have had other keys
        return _by_name(stored), _by_name(job)


def with_new_names(keys: Keys, renamed: Mapping[str, str]) -> Keys:
    """Rename the features in a result of comparable_keys(). `renamed` maps each new name to the stored one."""
    new_names = {old: new for new, old in renamed.items()}

    def rename(entries: Keys) -> Keys:
        return {new_names.get(name, name): entry for name, entry in entries.items()}

    features = {}
    for name, feature in keys["features"].items():
        references = [
            key for key in ("attribute_of", "aligned_with") if feature.get(key) in new_names
        ]
        features[name] = feature | {key: new_names[feature[key]] for key in references}

    pairs = keys.get("pairs")
    if isinstance(pairs, dict) and pairs.get("boundaries"):
        pairs = pairs | {"boundaries": rename(pairs["boundaries"])}
    return keys | {"features": rename(features), "pairs": pairs}


def find_key_edits(stored: Keys, job: Keys) -> Iterator[KeyEdit]:
    """Yield each key that differs between two results of comparable_keys()."""
    for section in _edited_names(stored, job):
        if section not in _WITH_ENTRIES:
            for key in _edited_keys(stored.get(section), job.get(section)):
                yield KeyEdit(section, "", key)
            continue

        stored_entries = stored.get(section) or {}
        entries = job.get(section) or {}
        for entry in _edited_names(stored_entries, entries):
            for key in _edited_keys(stored_entries.get(entry), entries.get(entry)):
                yield KeyEdit(section, entry, key)


def _edited_keys(stored: object, job: object) -> list[str]:
    if isinstance(stored, dict) and isinstance(job, dict) and stored.get("kind") == job.get("kind"):
        return _edited_names(stored, job)
    return ["."]


def _edited_names(stored: Keys, job: Keys) -> list[str]:
    return [name for name in stored | job if stored.get(name) != job.get(name)]


def _validated(keys: Keys) -> Keys:
    """Return all keys of a definition. This imports none of the job's code."""
    # These words are short for a section with its defaults.
    keys = keys | {name: {} for name in ("statistics", "pairs") if keys.get(name) == "auto"}
    settings = validate_job(Document("the stored job", Path(), keys, {}), {}).settings
    plain: Keys = _to_plain(settings)
    if settings.bandit is not None:
        del plain["model"]  # it only repeats the bandit's keys
    return plain


def _to_plain(value: object) -> Any:
    """Convert sections to dictionaries of their keys, at any depth."""
    if isinstance(value, BaseModel):
        fields = type(value).model_fields
        return {fields[name].alias or name: _to_plain(entry) for name, entry in value}
    if is_dataclass(value):
        keys = declared_keys(value)
        return {name: _to_plain(getattr(value, key.name)) for name, key in keys.items()}
    if isinstance(value, dict):
        return {name: _to_plain(entry) for name, entry in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_to_plain, value)]
    return value


def _by_name(keys: Keys) -> Keys:
    features = {feature["name"]: feature for feature in keys.get("features") or ()}
    labels = {label.get("name") or label["column"]: label for label in keys.get("labels") or ()}
    keys = keys | {"features": features, "labels": labels}

    # The order of these mappings matters, and an OrderedDict compares it. A function's argument is a computed column
    # only if that column precedes the function's own.
    computed: Keys = {}
    for name, column in (keys.get("computed") or {}).items():
        arguments = OrderedDict((of, (kind, of in computed)) for of, kind in column["of"].items())
        computed[name] = column | {"of": arguments}
    keys["computed"] = computed

    if explode := keys.get("explode"):
        lists = explode["columns"]
        pairs = lists.items() if isinstance(lists, dict) else zip(lists, lists, strict=True)
        keys["explode"] = explode | {"columns": OrderedDict(pairs)}
    return keys
