"""The kinds of record in a training stream, and their effects in training (docs/architecture.md#one-batch).

Most streams hold only ordinary examples. If labels arrive late, one impression becomes several records, which divide
an example's effects among them. For example, VIEW counts the view at once, ACTION counts the click, and JOINED
trains the model.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import U8, Bool


class Kind(IntEnum):
    """The kind of a record. worker.stream.preparation.classify_records() assigns it."""

    # An ordinary record with features and a label.
    EXAMPLE = 0

    # The records that a joiner writes for one impression.
    VIEW = 1  # the item was shown
    ACTION = 2  # the user reacted, for example with a click
    JOINED = 3  # the labeled example, when the label's window closes
    FINAL_LABEL = 4  # the value of a deferred label, such as a purchase, which follows even later

    # A replay of a log with a label delay reads each record twice.
    UNLABELED = 5  # at its event time, to predict it
    LATE_LABEL = 6  # when its label arrives, to train on it

    # A record that a feed's joiner passed on without joining it to an impression, such as a purchase made elsewhere.
    # A supervised model may be unable to use it.
    OUTSIDE = 7
    UNLABELED_OUTSIDE = 8  # its first copy in a replay with a label delay

    # A recommender's records other than impressions.
    EVENT = 9  # a user interacted with an item
    LISTING = 10  # a record of weight 0, which only adds its item to the catalog

    # An item's or a user's ID with its attributes, and no label.
    CATALOG_UPDATE = 11

    # All examples of a slate must see the statistics as of the slate's start. If slates interleave, a copy of each
    # example is placed there. It reads the statistics, and has no effect.
    READ = 12


class Effect(IntEnum):
    """Something that a record can do in training. Each value is a column of the table _EFFECTS below."""

    IS_EXAMPLE = 0  # the learner gets the record; an unlabeled copy is only predicted
    COUNTS_VIEW = 1  # it adds a view to the counts of its IDs
    COUNTS_OUTCOME = 2  # its labels update counts and histories
    STORES_ATTRIBUTES = 3  # its attributes, such as a price, replace those stored for its IDs
    IS_IMPRESSION = 4  # statistics and selection rules count only records about impressions
    SKIPPED_IF_INVALID = 5  # an invalid record is skipped instead of quarantined


_EFFECTS = {
    #                       example view outcome attributes impression skipped
    Kind.EXAMPLE:           (1,     1,   1,      1,         1,         0),
    Kind.VIEW:              (0,     1,   1,      1,         1,         0),
    Kind.ACTION:            (0,     0,   1,      0,         1,         0),
    Kind.JOINED:            (1,     0,   0,      0,         1,         0),
    Kind.FINAL_LABEL:       (0,     0,   0,      0,         1,         0),
    Kind.UNLABELED:         (1,     1,   0,      1,         1,         0),
    Kind.LATE_LABEL:        (1,     0,   1,      0,         1,         0),
    Kind.OUTSIDE:           (1,     1,   1,      1,         1,         1),
    Kind.UNLABELED_OUTSIDE: (1,     1,   0,      1,         1,         1),
    Kind.EVENT:             (1,     1,   1,      1,         0,         0),
    Kind.LISTING:           (1,     1,   1,      1,         0,         0),
    Kind.CATALOG_UPDATE:    (0,     0,   0,      1,         0,         0),
    Kind.READ:              (0,     0,   0,      0,         0,         0),
}  # fmt: skip
# The same table as bool[effects, kinds].
_COLUMNS = np.array([_EFFECTS[kind] for kind in Kind], np.bool_).T


def has_effect(kinds: U8, effect: Effect) -> Bool:
    """Return a mask of the records whose kind has `effect`, such as counting a view."""
    mask: Bool = _COLUMNS[effect].take(kinds)
    return mask


def is_kind(kinds: U8, kind: Kind) -> Bool:
    """Return a mask of the records of one kind."""
    mask: Bool = kinds == kind.value  # NumPy compares with a plain integer several times faster
    return mask
