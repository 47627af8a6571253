"""Find the edits that give trained weights other inputs. The stored examples are prepared, so they cannot show these."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.job.recipe.provenance import Provenance
    from trilith.ps.store.changes.module_change import ModuleChange
    from trilith.ps.store.description import ModelDescription

# The keys that can change a feature's values without a reset (ps.features), with their defaults.
_VALUE_KEYS: dict[str, object] = {
    "aligned_with": None,
    "attribute_of": None,
    "date_format": None,
    "in_requests": None,
    "missing": None,
    "number_format": None,
    "oldest_first": False,
    "padding": None,
    "separator": None,
    "transform": "none",
    "zone": None,
}
# These keys select the event time. The keys `unit` and `format` only parse it, and may be inferred.
_TIME_KEYS = ("column", "zone", "records_per_s")
_CLOCK_KINDS = ("hour_of_day", "day_of_week")
# These keys act on requests or on stored state, so a record's values do not show their effect.
_KEYS_BEYOND_RECORDS = ("attribute_of", "in_requests")


class InputEdit(NamedTuple):
    """An edit that may give trained weights other inputs.

    description: A phrase for the user.
    features: The features whose new values show the edit's effect (job.changes.reread). It is empty if none do.
    """

    description: str
    features: frozenset[str] = frozenset()

    @classmethod
    def of_feature(cls, name: str, description: str) -> InputEdit:
        return cls(description, frozenset([name]))


def describe_edited_inputs(
    stored: Provenance, job: Provenance, ignored: Collection[str] = ()
) -> Iterator[InputEdit]:
    """Describe the edits that may change the values of existing features.

    ignored: The names of the features that are added, removed or reset.
    """
    if stored.keys.get("missing") != job.keys.get("missing"):
        names = frozenset(feature["name"] for feature in job.keys.get("features", []))
        yield InputEdit("the key `missing` has changed", names.difference(ignored))

    yield from _edited_explode(stored, job)
    yield from _edited_columns(stored, job)
    yield from _edited_boundaries(stored, job, ignored)

    stored_features = {feature["name"]: feature for feature in stored.keys.get("features", [])}
    for feature in job.keys.get("features", []):
        previous = stored_features.get(feature["name"])
        if previous is None or feature["name"] in ignored:
            continue
        yield from _edited_feature_keys(previous, feature)
        yield from _edited_sources(stored, job, feature)


def describe_added_inputs(
    stored: ModelDescription, job: ModelDescription, added: Collection[str], module: ModuleChange
) -> Iterator[InputEdit]:
    """Describe the added features that affect predictions at once. New embeddings are too small for that.

    Their effect is not measured. For example, an added number has no scale until training has learned one.
    """
    is_module = bool(job.trace)
    trained_slots = {feature.reset_name for feature in stored.features or ()}

    for feature in job.features or ():
        # In a PyTorch module, only the features in `unweighted` affect the logits at once.
        is_hidden = is_module and feature.name not in module.unweighted
        if feature.name not in added or is_hidden:
            continue

        # `reset_name` is the TABLE.SLOT of a feature's rows. A feature without a slot is a dense input.
        if feature.slot is not None and feature.reset_name in trained_slots:
            yield InputEdit(f"the added feature {feature.name} starts with trained embeddings")
        elif feature.slot is None and is_module:
            yield InputEdit(f"the module uses the added feature {feature.name} without new weights")


def has_other_times(stored: Provenance, job: Provenance) -> bool:
    """Return whether the job may give the same records other event times."""
    return _time_source(stored) != _time_source(job)


def _edited_explode(stored: Provenance, job: Provenance) -> Iterator[InputEdit]:
    previous = stored.keys.get("explode")
    current = job.keys.get("explode")
    if not _conflicts(previous, current):
        return

    # Only an edit that gives columns other lists keeps the examples and their labels, so that they can be compared.
    description = "the key `explode` has changed"
    if not (previous and current) or _conflicts(
        {**previous, "columns": current["columns"]}, current
    ):
        yield InputEdit(description)
        return

    previous_lists = _exploded_lists(previous)
    lists = _exploded_lists(current)
    edited = {name for name in lists if previous_lists.get(name) != lists[name]}
    yield InputEdit(description, _readers(job, edited))


def _exploded_lists(explode: dict[str, Any]) -> dict[str, str]:
    """Map each exploded column to the source's column with its lists."""
    columns = explode["columns"]
    return columns if isinstance(columns, dict) else {name: name for name in columns}


def _edited_columns(stored: Provenance, job: Provenance) -> Iterator[InputEdit]:
    edited_code = stored.edited_code(job)
    columns = job.keys.get("computed", {})

    for name, previous in stored.keys.get("computed", {}).items():
        if name not in columns:
            continue
        readers = _readers(job, {name})
        if columns[name] != previous:
            yield InputEdit(f"the column {name} has another function or other arguments", readers)
        elif previous["function"] in edited_code:
            yield InputEdit(f"{previous['function']} was edited", readers)


def _edited_boundaries(
    stored: Provenance, job: Provenance, ignored: Collection[str]
) -> Iterator[InputEdit]:
    """Describe the numbers whose pair counts are looked up in other buckets than before."""
    stored_boundaries = _pair_boundaries(stored)
    boundaries = _pair_boundaries(job)
    if stored_boundaries is None or boundaries is None:
        return

    for name in sorted(stored_boundaries.keys() | boundaries.keys()):
        if name not in ignored and stored_boundaries.get(name) != boundaries.get(name):
            yield InputEdit(f"the feature {name} has other `pairs.boundaries`")


def _pair_boundaries(provenance: Provenance) -> dict[str, list[float]] | None:
    """Return the bucket boundaries by feature, or None if the job counts no pairs."""
    pairs = provenance.keys.get("pairs")
    if isinstance(pairs, dict):
        return pairs.get("boundaries") or {}
    return {} if pairs == "auto" else None


def _edited_feature_keys(stored: dict[str, Any], job: dict[str, Any]) -> Iterator[InputEdit]:
    name = job["name"]
    for key, default in _VALUE_KEYS.items():
        if stored.get(key, default) == job.get(key, default):
            continue
        description = f"the feature {name} has another `{key}`"
        if key in _KEYS_BEYOND_RECORDS:
            yield InputEdit(description)
        else:
            yield InputEdit.of_feature(name, description)

    # Without `truncate`, a record with too many values is rejected instead of changed.
    if job.get("truncate") and stored.get("max_values") != job.get("max_values"):
        yield InputEdit.of_feature(name, f"the feature {name} has another `max_values`")

    # The examples can be cut to a shorter length, but not extended.
    stored_length = stored.get("last")
    length = job.get("last")
    is_shorter = stored_length and length and length < stored_length
    if length != stored_length and not is_shorter:
        yield InputEdit.of_feature(name, f"the feature {name} may have more entries than before")


def _edited_sources(
    stored: Provenance, job: Provenance, feature: dict[str, Any]
) -> Iterator[InputEdit]:
    """Describe the edits of other sections that make a feature read other data."""
    name = feature["name"]
    if feature.get("kind") in _CLOCK_KINDS:
        if has_other_times(stored, job):
            yield InputEdit.of_feature(name, f"the feature {name} reads another `event_time`")
        return

    # A computed column hides the source's column of the same name.
    stored_columns = stored.keys.get("computed", {})
    job_columns = job.keys.get("computed", {})
    for column in _columns(job, feature):
        if (column in stored_columns) != (column in job_columns):
            state = "now" if column in job_columns else "no longer"
            description = f"the column {column} of the feature {name} is {state} computed"
            yield InputEdit.of_feature(name, description)


def _readers(job: Provenance, columns: set[str]) -> frozenset[str]:
    """Return the features whose values depend on any of these columns."""
    features = job.keys.get("features", [])
    return frozenset(
        feature["name"] for feature in features if not columns.isdisjoint(_columns(job, feature))
    )


def _columns(job: Provenance, feature: dict[str, Any]) -> list[str]:
    """Return the columns of a feature's values and weights, and all columns from which those are computed."""
    columns = [feature.get("column") or feature["name"]]
    if weights := feature.get("weights"):
        columns.append(weights)

    # A function can read only the computed columns that precede it.
    for name, computed in reversed(job.keys.get("computed", {}).items()):
        if name in columns:
            columns += computed.get("of", ())
    return list(dict.fromkeys(columns))


def _time_source(provenance: Provenance) -> list[object]:
    section = provenance.keys.get("event_time", {})
    return [section.get(key) for key in _TIME_KEYS]


def _conflicts(stored: object, job: object) -> bool:
    """Return whether two values of a key differ in more than added or removed entries."""
    if isinstance(stored, dict) and isinstance(job, dict):
        return any(_conflicts(stored[key], job[key]) for key in stored.keys() & job.keys())
    if isinstance(stored, list) and isinstance(job, list):
        return False
    return stored != job
