"""Recognize types of events, such as a view or a purchase, and guess their weights from their names."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.tools.init.columns import (
    ITEM_WORDS,
    word_set,
)

if TYPE_CHECKING:
    from collections.abc import Container

    from trilith.tools.init.columns import ColumnProfile

# A column with more distinct values than this holds no types of events.
MOST_EVENT_TYPES = 200
# Without a fitting name, a column holds event types only if more than this share of its records have a known type.
_KNOWN_EVENT_SHARE = 0.8

EVENT_WORDS = word_set("event action behavior behaviour interaction activity")
# The first group with a word of an event type gives its weight. Words also match with the endings of _ENDING.
_WEIGHTS = (
    (0, word_set("remove delete undo unlike skip return refund cancel cancellation fail")),
    (-1, word_set("dislike dismiss hide hidden downvote thumbsdown notinterested")),
    (0, word_set("not impression shown update catalog")),
    (1, word_set("view pageview pv click detail open play read watch")),
    (3, word_set("cart addtocart added basket wishlist fav favorite like save share checkout")),
    (5, word_set("purchase buy bought order transaction booking download")),
)
_ENDING = "(s|d|[lp]?ed)?"
# The words that do not change the meaning of a purchase, unlike those in "order declined" or "cart abandoned".
_NEUTRAL = ITEM_WORDS | EVENT_WORDS | word_set("add to begin start complete place create paid")


class EventWeight(NamedTuple):
    """The default weight of a type of event, and whether its name is understood."""

    weight: int
    is_understood: bool


UNKNOWN_EVENT = EventWeight(1, is_understood=False)


def default_event_weight(event_type: str) -> EventWeight:
    """Return the weight that a name such as add_to_cart or ProductViewed suggests."""
    without_camel_case = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", event_type)
    words = re.findall(r"[a-z]+", without_camel_case.lower())

    # The joined words are tried too, so that ThumbsDown matches thumbsdown.
    def matching_words(stems: frozenset[str], prefix: str = "") -> set[str]:
        pattern = re.compile(f"{prefix}({'|'.join(stems)}){_ENDING}")
        return {word for word in [*words, "".join(words)] if pattern.fullmatch(word)}

    vocabulary = _NEUTRAL.union(*(stems for _, stems in _WEIGHTS))
    if matching_words(vocabulary, prefix="un"):  # such as unsaved
        return EventWeight(0, is_understood=True)

    for weight, stems in _WEIGHTS:
        if matching_words(stems):
            # An unknown word may reverse a strong signal, as in "order declined".
            if weight > 1 and not matching_words(vocabulary).issuperset(words):
                return EventWeight(0, is_understood=False)
            return EventWeight(weight, is_understood=True)
    return UNKNOWN_EVENT


def has_event_types(column: ColumnProfile, item: ColumnProfile, given: Container[str]) -> bool:
    """Return whether most records have a known type, such as view. With a name like `event`, one known type suffices.

    given: The types to which the user has given a weight.
    """
    if not 1 < len(column.values) <= MOST_EVENT_TYPES:
        return False

    is_known = [default_event_weight(value) != UNKNOWN_EVENT for value in column.values]
    if column.name_has_any_word(EVENT_WORDS):
        return any(is_known) or any(value in given for value in column.values)

    # Events without an item, such as logins, are skipped whatever their type.
    codes = column.codes[column.present & item.present]
    return bool(np.array(is_known)[codes].sum() > _KNOWN_EVENT_SHARE * len(codes))
