"""Check whether the records of a slate can be trained on together."""

from __future__ import annotations

from itertools import combinations
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.slates import is_in_slate
from trilith.ps.stream import display_name

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.job.data_notes.preview import DataPreview


def check_shared_slate_ids(poll: DataPreview) -> Iterator[str]:
    """Warn if the same slate ID occurs in several partitions of the stream."""
    column = poll.job.settings.slate_column
    if column is None:
        return
    keys = {
        head.span.partition: poll.examples.features.slate_keys(head.columns) for head in poll.heads
    }
    for first, other in combinations(keys, 2):
        if is_in_slate(np.intersect1d(keys[first], keys[other])).any():
            yield (
                f"{display_name(first)} and {display_name(other)} share values of {column}. If those are different slates, give them "
                "different IDs. If they are one slate, use one worker or keep each slate in one partition: otherwise a label "
                "is trained on before the rest of its slate is predicted, and metrics are too good"
            )
            return
