"""Leave the rows of deleted IDs out of what is read from a checkpoint (docs/design/state.md#deletions).

`ids` maps a column to sorted identities, as in ps.deletions.Deletions.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.deletions import is_among, sorted_union
from trilith.ps.store.formats.rows import select_rows

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import U64
    from trilith.ps.block.block import TableDelta
    from trilith.ps.features import Features
    from trilith.ps.status import InspectedRow

NO_KEYS: U64 = np.empty(0, np.uint64)
_IDENTITY_BITS = 48
_KINDS_WITH_IDS = ("categorical", "multi_valued", "sequence")


def stored_deleted_fids(features: Features | None, ids: Mapping[str, U64]) -> U64:
    """Return the sorted feature IDs of the deleted IDs, also in features that the job no longer uses."""
    parts = [NO_KEYS]
    for feature in features or ():
        if feature.kind not in _KINDS_WITH_IDS or feature.slot is None:
            continue
        # A list with weights or times names its column of IDs first.
        columns = dict(feature.settings).get("column", "")
        for column, identities in ids.items():
            if f"{columns}, ".startswith(f"{column}, "):
                parts.append(identities | np.uint64(feature.slot << _IDENTITY_BITS))
    return sorted_union(*parts)


def without_keys(rows: TableDelta, keys: U64) -> TableDelta:
    """Return the rows whose keys are not among the sorted `keys`, or `rows` itself if that is all of them."""
    if not len(keys):
        return rows
    is_dropped = is_among(rows.fids, keys)
    if not is_dropped.any():
        return rows
    return select_rows(rows, ~is_dropped, removed=np.arange(rows.removed.size))


def as_never_seen(row: InspectedRow) -> InspectedRow:
    """Return the description of a deleted ID's row, which shows nothing that the model has learned."""
    return replace(
        row,
        present=False,
        last_seen_s=None,
        expires_s=None,
        weights=[] if row.present else row.weights,
        state=[],
        occurrences=None if row.occurrences is None else 0,
        name=None,
        counted=None,
    )
