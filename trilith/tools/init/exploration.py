"""Make a drafted closed loop log only the shown items, correct for their position, and explore."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ingest.joiner.spec import POSITION
from trilith.job.data_notes.note import Note, NoteKind
from trilith.job.recipe.defaults import BY_EXAMPLE
from trilith.tools.init.features import Feature

if TYPE_CHECKING:
    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.drafter import Draft, Options

# A bandit's crosses and heads expire with the item.
_ITEM_TTL = "90d"
# A column describes the item if it varies less than this much within items, relative to all records.
_WITHIN_ITEMS = 0.1
# The test needs at least this many records that would differ from their item's first record by chance.
_FEWEST_REPEATS = 20


def add_exploration(draft: Draft, options: Options, places: int) -> Draft:
    """Make a closed loop that has a label show `places` items for each request, and explore.

    The job becomes a bandit if its label and features allow. Otherwise, it explores by the model's uncertainty, or
    gets a note if the model estimates none.
    """
    assert draft.label is not None  # noqa: S101  # a recommender logs no impressions
    sections = dict(draft.sections)
    reasons = dict(draft.reasons)
    notes = list(draft.notes)

    serve = sections["serve"] = dict(sections["serve"])
    serve["impressions"] = serve["impressions"] | {"top": places}
    reasons["serve.impressions"] = "log the shown items: `places` of a request, or else `top`"
    features = _add_position_feature(draft, notes)

    item = next((feature for feature in features if feature.column == draft.item), None)
    is_binary = draft.label.is_binary
    is_plain = all(f.entry["kind"] != "sequence" and "weights" not in f.entry for f in features)
    suits_bandit = is_binary and is_plain and options.model is None
    if suits_bandit and item and item.entry["kind"] == "categorical":
        attributes = [
            feature.entry["name"]
            for feature in features
            if feature is not item and _is_item_feature(feature, draft)
        ]
        sections["bandit"] = {"item": item.entry["name"]}
        if attributes:
            sections["bandit"]["attributes"] = attributes
        sections["model"] = {"kind": "logistic"}
        reasons["model"] = "the bandit adds crosses of the context and the item"
        reasons["bandit"] = "explore, and learn the best items for each context"
        expiring = replace(item, entry=item.entry | {"ttl": _ITEM_TTL})
        features = [expiring if feature is item else feature for feature in features]
    elif is_binary and sections["model"]["kind"] in BY_EXAMPLE:  # it trains one example at a time
        serve["uncertainty"] = True
        reasons["serve.uncertainty"] = "requests with `places` explore"
    else:
        notes.append(
            Note(
                NoteKind.LIMITATION,
                "this model has no uncertainty estimates, so explore with epsilon_greedy",
            )
        )
    return replace(draft, sections=sections, reasons=reasons, features=features, notes=notes)


def request_body(draft: Draft) -> dict[str, Any]:
    """Return the outline of a Predict request for a result of add_exploration()."""
    serve = draft.sections["serve"]
    item = draft.item or "COLUMN"
    body = {
        "context": {"COLUMN": "VALUE"},
        "candidates": [{item: "A"}, {item: "B"}],
        "places": serve["impressions"]["top"],
    }
    explores = "bandit" in draft.sections or "uncertainty" in serve
    return body if explores else body | {"explore": {"epsilon_greedy": {"epsilon": 0.05}}}


def _add_position_feature(draft: Draft, notes: list[Note]) -> list[Feature]:
    """Return the features with the position that the server logs, and append any caveat to `notes`.

    The server logs each item's position in the column POSITION, counting from 0. The draft may already have features
    for positions in the user's data. Only these have `in_requests`, the value that requests use for the feature, which
    infer_feature() has set to the lowest position in the data.

    A drafted feature of the column POSITION is replaced. If that column holds no numbers, the features stay unchanged.
    """
    # With the section `stages`, the job trains on the user's data before it trains on the server's logs.
    trains_on_data = "stages" in draft.sections
    positions = [feature for feature in draft.features if feature.column == POSITION]
    for feature in positions:
        if draft.sample.columns[POSITION].numbers is None:
            notes.append(
                Note(
                    NoteKind.LIMITATION,
                    f"{POSITION} holds no ranks; rename it to correct for position bias",
                    POSITION,
                )
            )
            return list(draft.features)
        lowest_position = feature.entry.get("in_requests", 0)
        if trains_on_data and lowest_position != 0:
            notes.append(
                Note(
                    NoteKind.LIMITATION,
                    f"the server counts {POSITION} from 0; make the data do so too",
                    POSITION,
                )
            )

    # The data may have positions in another column, such as `slot`, which the server does not log. If the job does not
    # train on the data, that column never has a value, so its feature is dropped.
    kept = (
        feature
        for feature in draft.features
        if trains_on_data or "in_requests" not in feature.entry
    )
    entry = {"name": POSITION, "kind": "categorical", "in_requests": 0}
    position = Feature(entry, "logged by the server; corrects for position bias")
    return [*(feature for feature in kept if feature.column != POSITION), position]


def _is_item_feature(feature: Feature, draft: Draft) -> bool:
    name = feature.column
    columns = draft.sample.columns
    if "in_requests" in feature.entry:
        return False
    if draft.label is not None and draft.label.explode:
        return name in draft.label.explode["columns"]
    return name in columns and is_item_attribute(columns[name], columns[str(draft.item)])


def is_item_attribute(column: ColumnProfile, item: ColumnProfile) -> bool:
    """Return whether the records show that a column has about one value for each item."""
    codes = column.codes
    if column.is_typed_list:  # `lists` covers only the first records
        codes = np.unique([str(entries) for entries in column.lists], return_inverse=True)[1]
    items = item.codes[: len(codes)]
    _, first_rows, item_of_row = np.unique(items, return_index=True, return_inverse=True)

    # Two random records differ with the probability 1 - Σ share². So this many of the later records
    # would differ from their item's first record by chance.
    shares = np.bincount(codes + 1) / len(codes)  # the code of a missing value is -1
    expected = (len(codes) - len(first_rows)) * (1 - np.sum(shares**2))
    differing = np.count_nonzero(codes != codes[first_rows][item_of_row])
    return bool(expected >= _FEWEST_REPEATS and differing < _WITHIN_ITEMS * expected)
