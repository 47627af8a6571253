"""Give a model with only numeric features one constant ID, which per-example training needs.

Without an ID, a job takes one small step for each batch, so it needs many more examples. Changing that default
would change the models of existing jobs, so `trilith init` and `Model` add the ID, and other jobs get a warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.model.features.numeric import LARGEST_INPUT

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

INTERCEPT = "_intercept"


def intercept_feature(entries: Sequence[Mapping[str, Any]]) -> dict[str, Any] | None:
    """Return the `features` entry of a constant ID, or None if the entries have IDs or no numeric column."""
    numbers = [entry for entry in entries if entry["kind"] == "numeric"]
    has_ids = any(entry["kind"] not in ("numeric", "vector", "text") for entry in entries)
    if has_ids or not numbers:
        return None

    column = numbers[0].get("column") or numbers[0]["name"]
    # Every value is above the only boundary.
    return {
        "name": INTERCEPT,
        "kind": "bucketised",
        "column": column,
        "boundaries": [-LARGEST_INPUT],
    }
