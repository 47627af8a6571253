"""The columns in which a joiner marks the kind of each record."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as pt

from trilith.model import logged_columns
from trilith.model.record_kinds import Kind

if TYPE_CHECKING:
    from trilith.base.arrays import U8, Bool

# A joiner writes each record's kind to the column COUNTER, as one of the strings below. See _KINDS_BY_MARK.
COUNTER = "tally"
NOT = "not"
SHOWN = "shown"
ACTED = "acted"
OUTSIDE = "outside"
# A LABELED record has the final value of a label that arrives after its example, such as a purchase. The column
# FINAL_LABEL names that label.
LABELED = "labeled"
FINAL_LABEL = logged_columns.FINAL_LABEL
_KINDS_BY_MARK = {
    NOT: Kind.JOINED,
    SHOWN: Kind.VIEW,
    ACTED: Kind.ACTION,
    OUTSIDE: Kind.OUTSIDE,
    LABELED: Kind.FINAL_LABEL,
}
# In an action's record, the column that holds the time from the impression to the action.
ACTION_DELAY = "tally_delay_us"


def is_tallied(columns: pa.RecordBatch) -> bool:
    """Return whether a joiner has marked the records with their kinds."""
    at = columns.schema.get_field_index(COUNTER)
    return at >= 0 and pt.is_string(columns.column(at).type)


def tally_kinds(columns: pa.RecordBatch) -> U8:
    """Return the kinds with which a joiner has marked the records. An unmarked record is an example."""
    if not is_tallied(columns):
        return np.zeros(columns.num_rows, np.uint8)
    marks: Any = pc.index_in(columns[COUNTER], pa.array([*_KINDS_BY_MARK]))
    kinds = np.array([*_KINDS_BY_MARK.values(), Kind.EXAMPLE], np.uint8)
    # A missing or unknown mark gets the index -1, which selects Kind.EXAMPLE.
    return kinds[np.asarray(marks.fill_null(-1), np.int32)]


def has_final_labels(columns: pa.RecordBatch) -> bool:
    """Return whether the batch has the column that marks the final values of late labels, such as purchases."""
    at = columns.schema.get_field_index(FINAL_LABEL)
    return at >= 0 and pt.is_string(columns.column(at).type)


def final_label_mask(columns: pa.RecordBatch, label: str) -> Bool:
    """Return a mask of the LABELED records that hold the final value of `label`."""
    if not has_final_labels(columns):
        return np.zeros(columns.num_rows, np.bool_)
    return np.asarray(pc.is_in(columns[FINAL_LABEL], pa.array([label])))
