"""Find the edits that give trained weights other inputs. The stored examples are prepared, so they cannot show these."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from trilith.job.recipe.provenance import Provenance
    from trilith.ps.store.changes.module_change import ModuleChange
    from trilith.ps.store.description import ModelDescription

# These keys change a feature's values. Editing any other such key needs a reset (ps.features).
_VALUE_KEYS = ("in_requests", "attribute_of")


def describe_edited_inputs(stored: Provenance, job: Provenance) -> Iterator[str]:
    """Describe the edits that may change the values of existing features."""
    if stored.keys.get("missing") != job.keys.get("missing"):
        yield "the key `missing` has changed"
    if _conflicts(stored.keys.get("explode"), job.keys.get("explode")):
        yield "the key `explode` has changed"

    yield from _edited_columns(stored, job)

    stored_features = {feature["name"]: feature for feature in stored.keys.get("features", [])}
    for feature in job.keys.get("features", []):
        if previous := stored_features.get(feature["name"]):
            yield from _edited_feature_keys(previous, feature)


def describe_added_inputs(
    stored: ModelDescription, job: ModelDescription, added: Collection[str], module: ModuleChange
) -> Iterator[str]:
    """Describe the added features that affect predictions at once. New embeddings are too small for that."""
    is_module = bool(job.trace)
    trained_slots = {feature.reset_name for feature in stored.features or ()}

    for feature in job.features or ():
        # In a PyTorch module, only the features in `unweighted` affect the logits at once.
        is_hidden = is_module and feature.name not in module.unweighted
        if feature.name not in added or is_hidden:
            continue

        # `reset_name` is the TABLE.SLOT of a feature's rows. A feature without a slot is a dense input.
        if feature.slot is not None and feature.reset_name in trained_slots:
            yield f"the added feature {feature.name} starts with trained embeddings"
        elif feature.slot is None and is_module:
            yield f"the module uses the added feature {feature.name} without new weights"


def _edited_columns(stored: Provenance, job: Provenance) -> Iterator[str]:
    edited_code = stored.edited_code(job)
    columns = job.keys.get("computed", {})

    for name, previous in stored.keys.get("computed", {}).items():
        if name not in columns:
            continue
        if columns[name] != previous:
            yield f"the column {name} has another function or other arguments"
        elif previous["function"] in edited_code:
            yield f"{previous['function']} was edited"


def _edited_feature_keys(stored: dict[str, Any], job: dict[str, Any]) -> Iterator[str]:
    for key in _VALUE_KEYS:
        if stored.get(key) != job.get(key):
            yield f"the feature {job['name']} has another `{key}`"

    # The examples can be cut to a shorter length, but not extended.
    stored_length = stored.get("last")
    length = job.get("last")
    is_shorter = stored_length and length and length < stored_length
    if length != stored_length and not is_shorter:
        yield f"the feature {job['name']} may have more entries than before"


def _conflicts(stored: object, job: object) -> bool:
    """Return whether two values of a key differ in more than added or removed entries."""
    if isinstance(stored, dict) and isinstance(job, dict):
        return any(_conflicts(stored[key], job[key]) for key in stored.keys() & job.keys())
    if isinstance(stored, list) and isinstance(job, list):
        return False
    return stored != job
