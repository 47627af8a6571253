"""Relate a draft's lists to its other columns: a history to its item, and weights to their IDs."""

from __future__ import annotations

import re
from itertools import chain
from operator import ne
from typing import TYPE_CHECKING, Any

from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, are_weights, name_words, word_set
from trilith.tools.init.features import UNSURE, Feature, has_fractions

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.label import Label

HISTORIES = word_set(
    "hist history seq sequence recent past last prev previous seen viewed watched clicked"
)
_WEIGHTS = word_set("weight weights wt wts count counts cnt cnts score scores seconds")
_CODES = word_set("id ids type types action actions event events time times ts days hours pos")
LISTS = ("multi_valued", "sequence", "vector")


def infer_sequences(
    features: list[Feature],
    columns: Mapping[str, ColumnProfile],
    kinds: Mapping[str, str],
    label: Label,
) -> Iterator[Feature]:
    """Yield the features, with each history as a sequence. `kinds` has the user's choices."""
    ids = {}
    for feature in features:
        column = columns[label.explode.get("columns", {}).get(feature.column, feature.column)]
        if feature.entry["kind"] == "categorical" and not column.has_name_in(USER_WORDS):
            values = [*chain(*column.lists)] if label.explode and column.is_list else column.values
            if column is label.column:  # each item ends with its label, as in N17-1
                values = [value[:-2] for value in values]
            ids[feature.entry["name"]] = {*values}
    for feature in features:
        kind = feature.entry["kind"]
        name = feature.column
        is_guessed_list = kind == "multi_valued" and name not in kinds and columns[name].is_list
        may_be_history = kind == "sequence" or is_guessed_list
        yield _as_sequence(feature, columns[name], ids) if may_be_history else feature


def attach_weights(
    features: list[Feature], columns: Mapping[str, ColumnProfile], kinds: Mapping[str, str]
) -> None:
    """Remove each list of weights from the features, and give it to the nearest parallel list of IDs."""
    lists = [(own, columns[own.column]) for own in features if own.entry["kind"] in LISTS]
    for at, (feature, column) in reversed([*enumerate(lists)]):
        is_given = kinds.get(column.name) == "weights"
        if (column.name in kinds or feature.entry.keys() & {"of", "weights"}) and not is_given:
            continue
        for owner, ids in lists[:at][::-1] + lists[at + 1 :]:
            is_free = "weights" not in owner.entry and owner.entry["kind"] != "vector"
            if is_free and _holds_weights(column, ids, is_given=is_given) and owner in features:
                owner.entry["weights"] = column.name
                features.remove(feature)
                break


def _as_sequence(feature: Feature, column: ColumnProfile, ids: Mapping[str, set[str]]) -> Feature:
    """Make a list a sequence if it is padded, or shares the IDs of one of the features in `ids`."""
    weight = re.compile(r"[:=][^:=]*$" if feature.entry.get("weights") == column.name else "$")
    own = {weight.sub("", entry) for entry in {*column.entries}}
    words = {word for word in column.words if word != "id" and not word.isdecimal()}
    hints = words | ITEM_WORDS if words & HISTORIES else words
    # Small integers coincide by chance, so they also need a related name or the same range.
    are_small = all(value.isdecimal() and len(value) < 7 for value in own)
    matches = []
    for name, values in ids.items():
        shared = len(own & values)
        overlap = shared / max(1, len(own), len(values))
        is_related = not hints.isdisjoint(name_words(name)) or (shared > 24 and overlap > 0.9)
        if shared > max(2, 0.1 * len(own)) and (is_related or not are_small):
            matches.append((len(words.intersection(name_words(name))), overlap, name))
    keys: dict[str, Any] = {"of": max(matches)[2]} if matches else {}
    keys |= {"padding": weight.sub("", column.padding)} if column.padding else {}
    if not keys and feature.entry["kind"] != "sequence":
        return feature
    if any(row[0] == column.padding != row[-1] for row in column.lists if row):
        keys["oldest_first"] = True
    keys |= {"last": longest} if (longest := max(map(len, column.lists))) > 100 else {}
    return Feature(feature.entry | {"kind": "sequence"} | keys, f"a history{UNSURE}")


def _holds_weights(column: ColumnProfile, ids: ColumnProfile, *, is_given: bool) -> bool:
    """Return whether a column lists a weight for each entry of `ids`."""
    if column.separator != ids.separator or any(
        map(ne, map(len, column.lists), map(len, ids.lists))
    ):
        return False
    if has_fractions(ids) or ids.name_has_any_word(_WEIGHTS) or ":" in "".join(column.entries):
        return False
    pairs = [*zip(chain(*ids.lists[:500]), chain(*column.lists[:500]), strict=True)]
    is_named = column.name_has_any_word(_WEIGHTS)
    # Lists of one length line up by chance, unless their padding does too.
    is_aligned = (
        len({0, *map(len, ids.lists)}) > 2 or len({p for p in pairs if p[0] == ids.padding}) == 1
    )
    is_plausible = is_named or (is_aligned and not column.name_has_any_word(_CODES))
    pairs = [pair for pair in pairs if pair[0] != ids.padding]
    return is_given or (is_plausible and are_weights(pairs, ids, is_likely=is_named))
