"""A live joiner gathers small chunks into one step, which changes no example."""

from __future__ import annotations

import threading
from dataclasses import replace
from itertools import count

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.reference import examples_in, expected
from tests.ingest.joiner.streams import ListSink, ListSource, streams
from tests.ingest.joiner.test_process import SPECS, plan_for
from trilith.base.clock import ManualClock
from trilith.ingest.joiner import segments, written_keys
from trilith.ingest.joiner.process import JoinerProcess
from trilith.ingest.joiner.records import JoinCounts
from trilith.model.columns.packed import pack_column, packed_column_name

pytestmark = pytest.mark.system

PACKED = [packed_column_name(["a", "b"]), packed_column_name(["b", "c"])]


def served(time_us):
    """Return an impression's packed column and its bytes. Some impressions have none."""
    name = [*PACKED, None][time_us // 1_500 % 3]
    return name, np.array([time_us, 0x7FC00001], np.uint32).tobytes()


class LiveList(ListSource):
    is_live = True

    def wait(self, timeout_s):
        pass

    def read(self, partition, begin):
        for chunk in super().read(partition, begin):
            columns = chunk.columns
            if "action" not in columns.schema.names:
                found = [served(time) for time in columns["event_ts_us"].to_pylist()]
                for name in sorted({name for name, _ in found} - {None}):
                    values = [data if own == name else None for own, data in found]
                    kind = pack_column(np.zeros((1, 2), np.float32)).type
                    columns = columns.append_column(name, pa.array(values, kind))
            yield replace(chunk, columns=columns)


def live_plan(folder, spec, sink):
    plan = plan_for(folder, 1, spec, sink)
    impressions, actions = (
        LiveList(source.contents, source.rng, largest=9)
        for source in (plan.impressions, plan.actions)
    )
    return replace(plan, impressions=impressions, actions=actions, commit_every_s=0.1)


@pytest.mark.parametrize("spec", SPECS, ids=lambda spec: spec.policy)
def test_examples_and_served_values_survive_buffering_eviction_and_restarts(
    tmp_path, monkeypatch, spec
):
    monkeypatch.setattr(segments, "SEGMENT_ROWS", 150)
    monkeypatch.setattr(written_keys, "SPILLED_KEYS", 16)
    spec = replace(spec, tallied=frozenset({"request_id", "item"}))
    sink, clock, has_ended = ListSink(), ManualClock(1 << 50), False
    for lifetime in count(47, 13):
        with JoinerProcess(live_plan(tmp_path, spec, sink), clock) as process:
            for _ in range(lifetime):
                clock.advance_s(0.01)
                if has_ended := not process.process_next_chunk():
                    process.run(threading.Event())
                    break
        if has_ended:
            break
    assert lifetime > 47
    examples = [batch.filter(pa.compute.equal(batch["tally"], "not")) for batch in sink.batches]
    assert examples_in(spec, examples) == expected(spec, *streams(1))
    for row in (row for batch in examples for row in batch.to_pylist()):
        name, data = served(row["event_ts_us"])
        assert [row.get(column) for column in PACKED] == [
            data if column == name else None for column in PACKED
        ]


def test_the_first_chunk_is_joined_at_once_and_later_ones_at_the_next_commit(tmp_path):
    plan, clock = live_plan(tmp_path, SPECS[0], ListSink()), ManualClock(1 << 50)
    with JoinerProcess(plan, clock) as process:
        clock.advance_s(1.0)
        while (first := replace(process.counts)) == JoinCounts():
            process.process_next_chunk()
        for _ in range(6):
            process.process_next_chunk()
        assert process.counts == first
        clock.advance_s(0.1)
        process.process_next_chunk()
        assert process.counts != first
