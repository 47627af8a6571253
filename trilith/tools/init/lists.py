"""Relate a draft's lists to its other columns: a history to its item, and weights to their IDs.

A column's profile has its first records as `lists` of strings, and the strings of the first lists as `entries`. Its
`padding` is the value that fills all lists to one length, or None, and is not among the entries.
"""

from __future__ import annotations

import re
from itertools import chain
from typing import TYPE_CHECKING, Any

from trilith.tools.init.columns import ITEM_WORDS, USER_WORDS, are_weights, name_words, word_set
from trilith.tools.init.features import Feature, has_fractions

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from trilith.tools.init.columns import ColumnProfile
    from trilith.tools.init.label import Label

HISTORIES = word_set(
    "hist history seq sequence recent past last prev previous seen viewed watched clicked"
)
_WEIGHT_WORDS = word_set("weight weights wt wts count counts cnt cnts score scores seconds")
# A list of numbers with such a name describes its IDs, but does not weight them.
_CODES = word_set("id ids type types action actions event events time times ts days hours pos")
LISTS = ("multi_valued", "sequence", "vector")
# A sequence gets the setting `last` if its lists are longer than this.
_USUAL_LENGTH = 100

# Integers with fewer digits than this occur in unrelated columns by chance.
_DISTINCTIVE_DIGITS = 7
# A list shares IDs with a column if they have more than this number, and this share of the list's IDs, in common.
_CHANCE_MATCHES = 2
_SHARED_ID_SHARE = 0.1
# Two columns have the same range if they overlap almost fully. Short ranges, such as hours, do so without being
# related.
_SHORT_RANGE = 24
_SAME_RANGE_OVERLAP = 0.9
# The first lists of two columns suffice to compare their entries.
_PROBED_LISTS = 500


def infer_sequences(
    features: list[Feature],
    columns: Mapping[str, ColumnProfile],
    kinds: Mapping[str, str],
    label: Label,
) -> Iterator[Feature]:
    """Yield the features, with each history as a sequence. `kinds` has the user's choices."""
    ids = {}  # the values of each feature whose IDs a history could list
    for feature in features:
        # A feature of a slate's items reads a column that `explode` makes, so profile the list that supplies it.
        source = label.explode.get("columns", {}).get(feature.column, feature.column)
        column = columns[source]
        if feature.entry["kind"] == "categorical" and not column.has_name_in(USER_WORDS):
            values = [*chain(*column.lists)] if label.explode and column.is_list else column.values
            if column is label.column:  # each item ends with its label, as in N17-1
                values = [value[:-2] for value in values]
            ids[feature.entry["name"]] = set(values)

    for feature in features:
        kind = feature.entry["kind"]
        name = feature.column
        is_guessed_list = kind == "multi_valued" and name not in kinds and columns[name].is_list
        may_be_history = kind == "sequence" or (is_guessed_list and not columns[name].is_open_list)
        yield _as_sequence(feature, columns[name], ids) if may_be_history else feature


def attach_weights(
    features: list[Feature], columns: Mapping[str, ColumnProfile], kinds: Mapping[str, str]
) -> None:
    """Remove each list of weights from the features, and give it to the nearest parallel list of IDs.

    An earlier list is preferred to a later one. For example, tag_counts=[3, 1] becomes the `weights` of tags=[a, b].
    """
    lists = [
        (listed, columns[listed.column]) for listed in features if listed.entry["kind"] in LISTS
    ]
    for index, (feature, column) in reversed([*enumerate(lists)]):
        is_given = kinds.get(column.name) == "weights"
        # A history of items has `of`, and a list of weighted IDs has `weights`.
        has_other_role = column.name in kinds or "of" in feature.entry or "weights" in feature.entry
        if has_other_role and not is_given:
            continue

        earlier_then_later = [*reversed(lists[:index]), *lists[index + 1 :]]
        for owner, ids in earlier_then_later:
            # A list takes one column of weights. An owner that has left `features` holds weights itself.
            is_free = "weights" not in owner.entry and owner.entry["kind"] != "vector"
            if is_free and _holds_weights(column, ids, is_given=is_given) and owner in features:
                owner.entry["weights"] = column.name
                features.remove(feature)
                break


def _as_sequence(feature: Feature, column: ColumnProfile, ids: Mapping[str, set[str]]) -> Feature:
    """Make a list a sequence if it is padded, or shares the IDs of one of the features in `ids`."""
    has_inline_weights = feature.entry.get("weights") == column.name

    def id_of(entry: str) -> str:
        """Remove an entry's inline weight, as in sports:0.7."""
        return re.sub(r"[:=][^:=]*$", "", entry) if has_inline_weights else entry

    settings: dict[str, Any] = {}
    item = _feature_with_ids(column, {id_of(entry) for entry in set(column.entries)}, ids)
    if item is not None:
        settings["of"] = item
    if column.padding:
        settings["padding"] = id_of(column.padding)
    if not settings and feature.entry["kind"] != "sequence":
        return feature

    is_padded_in_front = any(
        row[0] == column.padding and row[-1] != column.padding for row in column.lists if row
    )
    if is_padded_in_front:
        settings["oldest_first"] = True
    longest = max(map(len, column.lists))
    if longest > _USUAL_LENGTH:
        settings["last"] = longest
    return Feature.guessed(feature.entry | {"kind": "sequence"} | settings, "a history")


def _feature_with_ids(
    column: ColumnProfile, listed: set[str], ids: Mapping[str, set[str]]
) -> str | None:
    """Return the feature whose IDs a column lists. Prefer a similar name, and then a larger overlap."""
    words = {word for word in column.words if word != "id" and not word.isdecimal()}
    # A name such as `history` is related to any feature that is named like an item.
    related_words = (words | ITEM_WORDS) if words & HISTORIES else words
    # Small integers coincide by chance, so they also need a related name or the same range.
    are_small = all(value.isdecimal() and len(value) < _DISTINCTIVE_DIGITS for value in listed)

    scores = {}
    for name, values in ids.items():
        shared = len(listed & values)
        overlap = shared / max(1, len(listed), len(values))
        shares_ids = shared > max(_CHANCE_MATCHES, _SHARED_ID_SHARE * len(listed))
        has_related_name = not related_words.isdisjoint(name_words(name))
        has_same_range = shared > _SHORT_RANGE and overlap > _SAME_RANGE_OVERLAP
        if shares_ids and (has_related_name or has_same_range or not are_small):
            shared_words = len(words.intersection(name_words(name)))
            scores[name] = (shared_words, overlap, name)
    return max(scores, key=lambda name: scores[name], default=None)


def _holds_weights(column: ColumnProfile, ids: ColumnProfile, *, is_given: bool) -> bool:
    """Return whether a column lists a weight for each entry of `ids`."""
    have_same_lengths = list(map(len, column.lists)) == list(map(len, ids.lists))
    if column.separator != ids.separator or not have_same_lengths:
        return False
    if has_fractions(ids) or ids.name_has_any_word(_WEIGHT_WORDS) or ":" in "".join(column.entries):
        return False

    id_entries = chain(*ids.lists[:_PROBED_LISTS])
    weight_entries = chain(*column.lists[:_PROBED_LISTS])
    pairs = list(zip(id_entries, weight_entries, strict=True))
    is_named = column.name_has_any_word(_WEIGHT_WORDS)
    # Lists of one length line up by chance, unless their padding does too.
    lengths_vary = len({len(row) for row in ids.lists if row}) > 1
    padding_weights = {weight for entry, weight in pairs if entry == ids.padding}
    is_aligned = lengths_vary or len(padding_weights) == 1
    is_plausible = is_named or (is_aligned and not column.name_has_any_word(_CODES))

    pairs = [(entry, weight) for entry, weight in pairs if entry != ids.padding]
    return is_given or (is_plausible and are_weights(pairs, ids, is_likely=is_named))
