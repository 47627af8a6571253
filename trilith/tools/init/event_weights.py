"""Guess the weight of a type of event, such as a view or a purchase, from its name."""

from __future__ import annotations

import re
from typing import NamedTuple

from trilith.tools.init.columns import (
    ITEM_WORDS,
    word_set,
)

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
