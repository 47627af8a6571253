"""Seeded runs conserve every record, replay exactly, and find the losses that are planted."""

import json
import random
from collections import Counter
from contextlib import closing

import pytest

from tests.simulation.balance.loop import RestartedJoiner, Service, read_stream, small_and_inline
from tests.simulation.balance.planted import LOSSES, planted_loss
from tests.simulation.balance.run import run_balance
from tests.simulation.balance.senders import SECOND_US
from trilith.base.clock import ManualClock
from trilith.ingest import events_pb2 as pb
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

pytestmark = pytest.mark.system


@pytest.mark.slow
def test_no_seed_loses_a_record():
    counts = Counter()
    for seed in range(60):
        outcome = run_balance(seed)
        assert outcome.violation is None, f"python -m tests.simulation --balance --seed {seed}"
        counts += outcome.counts

    # The runs must really have met the faults, and reached the rarer outcomes.
    expected = {"clicks with a wrong clock", "impressions with a wrong clock", "oversized records"}
    expected |= {"reused request IDs", "restarted senders", "retries", "joiners killed"}
    expected |= {"actions late", "actions without an impression", "impressions duplicate"}
    assert expected <= counts.keys()


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_twice():
    assert run_balance(3).events == run_balance(3).events != run_balance(4).events


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_planted_loss_is_found(name):
    with planted_loss(name):
        violations = (run_balance(seed).violation for seed in range(100))
        violation = next(filter(None, violations))
    assert LOSSES[name].invariant in str(violation)


@pytest.mark.parametrize("error_s", [-18_000, 120, 7_200])
def test_steady_clicks_with_a_wrong_clock_neither_stall_nor_hurry_the_joiner(tmp_path, error_s):
    clock = ManualClock(1_700_000_000 * SECOND_US)
    spec = JoinSpec((LabelSpec("click", "click", 3 * SECOND_US),))
    with (
        small_and_inline(random.Random(0)),  # noqa: S311
        closing(Service(tmp_path, spec, clock)) as service,
        closing(RestartedJoiner(tmp_path, spec, clock, 0, 1)) as joiner,
    ):

        def send(stream, **record):
            # The checks are off, as they are for a producer to Kafka.
            lines = json.dumps(record).encode()
            service.append(pb.AppendRequest(stream=stream, json_lines=lines, on_unusable="APPEND"))
            for _ in range(2):
                joiner.process.process_next_chunk()

        joiner.restart()
        for second in range(12):
            clock.advance_s(1)
            send("impressions", request_id=second)
            clicked_us = clock.now_us() + error_s * SECOND_US
            send("actions", request_id=second, action="click", event_ts_us=clicked_us)

    # The last four seconds are within the window and the lateness, and the watermark may be a second further behind.
    labels = [example["click"] for example in read_stream(tmp_path / "examples")]
    assert labels in ([1] * 6, [1] * 7)
