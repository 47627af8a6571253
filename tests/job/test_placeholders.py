"""Records that share a placeholder such as "undefined" have nothing else in common."""

from __future__ import annotations

from uuid import UUID

import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.shop import BEFORE, ITEM, USER, open_job_store, query, records, shop_job, train
from trilith.base.clock import SystemClock
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.features.slates import slate_keys
from trilith.model.fids import make_fid

PLACEHOLDERS = ["undefined", "(not set)", "[object Object]", str(UUID(int=0))]


def test_placeholder_request_ids_are_not_grouped_into_slates() -> None:
    columns = pa.record_batch({"request": [*PLACEHOLDERS, "r1"] * 2})
    assert len(np.unique(slate_keys(columns, ["request"], USUAL_MISSING))) == 9


@pytest.mark.system
def test_placeholder_ids_get_no_history_attributes_or_deduplication(tmp_path) -> None:
    users = [*PLACEHOLDERS, "anna"]
    shown = [
        {**record, "user": user, "event": user, "country": "SE", "click": 1}
        for record, user in zip(records(10), users * 2, strict=True)
    ]
    country = {"name": "country", "kind": "categorical", "attribute_of": "user"}
    source = {"format": "jsonl", "path": "log.jsonl", "unique": "event"}
    job = shop_job(tmp_path, shown, features=[USER, ITEM, BEFORE, country], source=source)
    assert train(job)[1].examples == 9
    predictor = open_job_store(job).predictor(SystemClock())
    batch = predictor.build_batch(
        query(predictor, {"item": "i0"}, [{"user": user} for user in users])
    )
    assert batch.columns["before"].lengths.tolist() == [0, 0, 0, 0, 1]
    countries = batch.columns["country"].fids & np.uint64(2**48 - 1)
    assert countries.tolist() == [make_fid(0, None)] * 4 + [make_fid(0, "SE")]
