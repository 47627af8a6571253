"""A joiner writes each example to exactly one partition, across crashes and as partitions are added."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from tests.conditions import DEADLINE_S
from tests.ingest.joiner.reference import Action, examples_in, expected
from tests.ingest.joiner.streams import ListSink, ListSource, streams
from tests.ingest.joiner.test_process import SPECS, CrashError, plan_for, run
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner import inputs
from trilith.ingest.joiner.outputs import choose_output_partitions

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.joiner.spec import JoinSpec


@dataclass
class Partition(ListSink):
    """A sink that may get only some sequences. With `rng`, it crashes before or after some appends."""

    rng: np.random.Generator | None = None

    def append(self, records: pa.RecordBatch, sequence: int) -> None:
        where = -1 if self.rng is None else self.rng.integers(0, 16)
        if where != 0 and sequence > self.last_sequence:
            self.batches.append(records)
            self.last_sequence = sequence
        if where in (0, 1):
            raise CrashError


def test_the_partition_of_a_request_never_changes() -> None:
    """A joiner that restarts under a new release must split its last commit in the same way."""
    examples = pa.record_batch({"request_id": [*"abcdefgh"], "page": [*"aaaa", *[None] * 4]})
    by_request = choose_output_partitions(examples, 8, "request_id").tolist()
    assert by_request == [1, 3, 2, 6, 5, 3, 4, 5]
    assert (
        choose_output_partitions(examples, 8, "page").tolist()
        == [by_request[0]] * 4 + by_request[4:]
    )
    assert choose_output_partitions(examples, 8, "absent").tolist() == by_request


@pytest.mark.system
def test_partitions_hold_whole_requests_in_the_order_of_a_single_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Both runs must read their chunks in the same order, so a stream must never overtake one whose thread is late.
    monkeypatch.setattr(inputs, "_TIMEOUT_S", DEADLINE_S)
    sinks, single = [Partition() for _ in range(4)], ListSink()
    shown, acted = streams(1)
    shown = sorted(
        {
            replace(impression, event_ts_us=impression.event_ts_us // 30 * 30)
            for impression in shown
        },
        key=lambda event: (event.event_ts_us, event.item),
    )
    for name, [first, *more] in (("several", sinks), ("single", [single])):
        plan = plan_for(tmp_path / name, 1, SPECS[0], first)
        run(
            replace(
                plan,
                impressions=ListSource({"0": shown}, np.random.default_rng(1)),
                more_sinks=more,
            )
        )
    whole = [row for batch in single.batches for row in batch.to_pylist()]
    for sink in sinks:
        rows = [row for batch in sink.batches for row in batch.to_pylist()]
        requests = {row["request_id"] for row in rows}
        assert rows == [row for row in whole if row["request_id"] in requests]
        assert len(rows) > len(whole) / 8
    assert examples_in(SPECS[0], (b for sink in sinks for b in sink.batches)) == expected(
        SPECS[0], shown, acted
    )
    with pytest.raises(JoinStoreError, match="wrote 4 partitions"):
        run(plan_for(tmp_path / "several", 1, SPECS[0], sinks[0]))


@pytest.mark.system
@pytest.mark.parametrize("spec", SPECS, ids=lambda spec: spec.policy)
def test_crashes_between_partitions_lose_and_repeat_nothing(tmp_path: Path, spec: JoinSpec) -> None:
    """Every restart adds a partition or changes the column. Every fifth response is reported as unused."""
    shown, acted = streams(2)
    unused = {
        impression.request_id: impression.event_ts_us
        for impression in shown
        if impression.request_id[-1] in "05"
    }
    acted = [action for action in acted if action.request_id not in unused]
    if spec.policy == "fake_negatives":
        unused = {}  # its examples are written before a report can come
    reports = [Action(request, None, at_us, "unused") for request, at_us in unused.items()]
    ordered = sorted([*acted, *reports], key=lambda event: event.event_ts_us)
    actions = ListSource({"0": ordered}, np.random.default_rng(2))
    sinks = [Partition(rng=np.random.default_rng(n)) for n in range(5)]
    plan = replace(plan_for(tmp_path, 2, spec, sinks[0]), actions=actions)
    for crashes in range(200):
        column = ("request_id", "item")[crashes % 2]
        try:
            process = run(replace(plan, more_sinks=sinks[1 : 1 + crashes], partitioned_by=column))
        except CrashError:
            continue
        break
    assert crashes >= 3
    used = [impression for impression in shown if impression.request_id not in unused]
    assert examples_in(spec, (b for sink in sinks for b in sink.batches)) == expected(
        spec, used, acted
    )
    assert process.counts.discarded == len(set(shown)) - len(set(used))
    assert process.counts.waiting_count == process.waiting_count == 0
