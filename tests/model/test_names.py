"""The texts of a batch's ids: each id has one, whatever spelling the batch has of it."""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from trilith.model.columns.canonical import canonical_text
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.features import Categorical, MultiValued
from trilith.model.features.id_names import extract_id_strings
from trilith.model.fids import make_fid

SPELLINGS = [
    "12",
    "12.0",
    "1.2e+10",
    "1.2E10",
    "0",
    "-0",
    "-0.0",
    "-7.00",
    "-7",
    "12e5",
    "1.10",
    "012",
]
WORDS = ["True", "TRUE", "true", "False", "FALSE", "Truer", "anna", "e.e", "1.2.3", "é"]


def test_id_name_is_its_canonical_string() -> None:
    """As canonical_text() has it, which is asked only where the text may be another's."""
    feature = Categorical("user", "user", 3)
    for text in (*SPELLINGS, *WORDS):
        columns = pa.RecordBatch.from_pydict({"user": [text, None, ""]})
        found = extract_id_strings([feature], columns, USUAL_MISSING)
        assert found.fids.tolist() == [make_fid(3, text)]
        assert found.texts.tolist() == [canonical_text(text).encode()]


def test_features_that_share_a_slot_share_id_names() -> None:
    features: list[Categorical | MultiValued]
    features = [Categorical("clicked", "clicked", 3), MultiValued("shown", "shown", 3, "|")]
    columns = pa.RecordBatch.from_pydict({"clicked": [5, 6], "shown": ["6|a", "b|"]})
    found = extract_id_strings(features, columns, USUAL_MISSING)
    assert len(np.unique(found.fids)) == len(found.fids)
    expected = {make_fid(3, text): text.encode() for text in ("5", "6", "a", "b")}
    assert dict(zip(found.fids.tolist(), found.texts.tolist(), strict=True)) == expected
