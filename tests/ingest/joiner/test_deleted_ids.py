"""The joiner writes no examples for the IDs that the job's store lists as deleted."""

import threading

import numpy as np
import pytest

from tests.conditions import until
from tests.ingest.joiner.reference import Impression
from tests.ingest.joiner.streams import ListSink, ListSource
from trilith.base.clock import ManualClock
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.spec import ITEM, JoinSpec, LabelSpec
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.deletions import write_deletions


@pytest.mark.system
def test_a_waiting_impression_of_a_deleted_id_yields_no_example(tmp_path):
    store, sink, rng = open_location(str(tmp_path / "store")), ListSink(), np.random.default_rng(0)
    shown = ListSource({"a": [Impression("r", item, 0) for item in range(3)]}, rng, largest=1)
    spec, acted = JoinSpec((LabelSpec("click", "click", 10),)), ListSource({"a": []}, rng)
    plan = JoinPlan(spec, shown, acted, sink, tmp_path / "joiner", store=lambda: store)

    def delete_first():
        if process.waiting_count:
            write_deletions(store, NO_DELETIONS.with_ids({ITEM: np.zeros(1, np.uint64)}), 1)
            until(lambda: process._deletions.ids, "the joiner reads the list")

    with JoinerProcess(plan, ManualClock(1 << 50)) as process:
        process.run(threading.Event(), delete_first)
    assert [item for batch in sink.batches for item in batch[ITEM].to_pylist()] == [1, 2]
