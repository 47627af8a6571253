"""Recover the original strings of a batch's feature IDs, for features that store those strings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.batch import IdTexts
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.canonical import canonical_text
from trilith.model.features.rows import InputRows
from trilith.model.fids import missing_fid, slot_prefix

if TYPE_CHECKING:
    from collections.abc import Sequence

    import numpy.typing as npt

    from trilith.base.arrays import U64
    from trilith.model.columns.arrow import Column
    from trilith.model.columns.missing import MissingStrings
    from trilith.model.features import ValueFeature

# Matches strings that may not be canonical. The rest, which are most, need no per-value conversion.
_MAYBE_NOT_CANONICAL = "^(-?[0-9].*[.eE]|-0|True|TRUE|False|FALSE)"


def extract_id_strings(
    features: Sequence[ValueFeature], columns: pa.RecordBatch, missing: MissingStrings
) -> IdTexts:
    """Return the original strings of all non-missing IDs that the features extract from valid rows.

    Raises FeatureError if a column is missing.
    """
    rows = InputRows(columns, np.zeros(columns.num_rows, np.int64), missing)
    fids: list[U64] = []
    texts: list[npt.NDArray[np.object_]] = []
    for feature in features:
        all_fids, values = feature.fids_and_values(rows)
        unique, first = np.unique(all_fids, return_index=True)
        present = unique != missing_fid(slot_prefix(feature.name, feature.slot))
        fids.append(unique[present])
        texts.append(_canonical_bytes(take_rows(values, first[present])))
    if len(fids) == 1:
        return IdTexts(fids[0], texts[0])
    # Features that share a slot also share IDs.
    unique, first = np.unique(np.concatenate(fids), return_index=True)
    return IdTexts(unique, np.concatenate(texts)[first])


def _canonical_bytes(values: Column) -> npt.NDArray[np.object_]:
    """Return the canonical strings of non-null values, as bytes."""
    texts: Any = values.cast(pa.string())
    plain: list[bytes] = texts.cast(pa.binary()).to_pylist()
    is_suspect: Any = pc.match_substring_regex(texts, _MAYBE_NOT_CANONICAL)
    for place in np.flatnonzero(is_suspect.to_numpy(zero_copy_only=False)).tolist():
        plain[place] = canonical_text(plain[place].decode()).encode()
    return np.array(plain, dtype=np.object_)
