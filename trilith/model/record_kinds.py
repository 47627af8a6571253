"""The kinds of record in a training stream, and the table of what each kind does (docs/architecture.md#one-batch)."""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import U8, Bool


class Kind(IntEnum):
    """The kind of a record. worker.stream.preparation.classify_records() assigns it."""

    EXAMPLE = 0
    # A joiner sends an impression's view and actions at once, and its example when the label's window closes.
    # A deferred label, such as a purchase, follows even later.
    VIEW, ACTION, JOINED, FINAL_LABEL = 1, 2, 3, 4
    # A replay with a label delay reads each record twice: when it is shown, and when its label arrives.
    UNLABELED, LATE_LABEL = 5, 6
    # A record that a feed's joiner passed on without joining it to an impression, such as a purchase made elsewhere.
    # A supervised model may be unable to use it. The second kind is its unlabeled copy in a replay with a label delay.
    OUTSIDE, UNLABELED_OUTSIDE = 7, 8
    # A recommender's records other than impressions: a user's event, or a listing, which adds an item to the catalog.
    EVENT, LISTING = 9, 10
    # An item's or a user's ID with its attributes, and no label.
    CATALOG_UPDATE = 11
    # A copy of an example that only reads the statistics as of its slate's start. It is needed if slates interleave.
    READ = 12


class Effect(IntEnum):
    """Something that a record can do in training. Each value is a column of the table _EFFECTS below."""

    IS_EXAMPLE = 0  # the learner gets the record; an unlabeled copy is only predicted
    COUNTS_VIEW = 1
    COUNTS_OUTCOME = 2  # its labels update counts and histories
    STORES_ATTRIBUTES = 3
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
_COLUMNS = np.array([_EFFECTS[kind] for kind in Kind], np.bool_).T


def has_effect(kinds: U8, effect: Effect) -> Bool:
    """Return a mask of the records whose kind has `effect`, such as counting a view."""
    mask: Bool = _COLUMNS[effect].take(kinds)
    return mask


def is_kind(kinds: U8, kind: Kind) -> Bool:
    """Return a mask of the records of one kind."""
    mask: Bool = kinds == kind.value  # NumPy compares with a plain integer several times faster
    return mask
