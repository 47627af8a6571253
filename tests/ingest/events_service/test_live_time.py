"""The events service accepts impressions that lag, and rejects those that are far behind the live feedback."""

import json
import random
import threading
from contextlib import closing

import pytest

from tests.simulation.balance.loop import RestartedJoiner, Service, read_stream, small_and_inline
from trilith.base.clock import ManualClock
from trilith.ingest import events_pb2 as pb
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

pytestmark = pytest.mark.system

SECOND_US = 1_000_000
START_S = 1_700_000_000
# The service rejects an impression that is over 23 s behind.
SPEC = JoinSpec((LabelSpec("click", "click", 3 * SECOND_US),), remember_us=10 * SECOND_US)


class Site:
    """The senders of a site. Their times are in seconds since the start."""

    def __init__(self, folder):
        self.clock = ManualClock(START_S * SECOND_US)
        self.service = Service(folder, SPEC, self.clock)

    def show(self, request, at_s, item="lamp"):
        return self._send("impressions", at_s, request_id=f"r{request}", item=item)

    def click(self, request, at_s, item="lamp"):
        assert self._send("actions", at_s, request_id=f"r{request}", item=item, action="click")

    def _send(self, stream, at_s, **fields):
        line = json.dumps(fields | {"event_ts_us": (START_S + at_s) * SECOND_US})
        request = pb.AppendRequest(stream=stream, json_lines=line.encode())
        return self.service.append(request) is not None

    def seconds(self, count):
        for second in range(count):
            yield second
            self.clock.advance_s(1)


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    with closing(site.service):
        yield site


def test_a_sender_that_lags_steadily_gets_all_its_labels(site, tmp_path):
    lag_s = 20
    joiner = RestartedJoiner(tmp_path, SPEC, site.clock, 0, 1)
    with small_and_inline(random.Random(0)), closing(joiner):  # noqa: S311
        joiner.restart()
        for now_s in site.seconds(lag_s + 20):
            assert site.show(now_s - lag_s, now_s - lag_s), site.service.rejection
            if now_s % 2 == 0:
                site.click(now_s, now_s)
            joiner.process.process_next_chunk()
            joiner.process.process_next_chunk()
        joiner.restart(follow=False)
        joiner.process.run(threading.Event())

    examples = read_stream(tmp_path / "examples")
    assert len(examples) == lag_s + 20
    clicked = [example["request_id"] for example in examples if example["click"]]
    assert clicked == [f"r{second}" for second in range(0, 20, 2)]


@pytest.mark.parametrize("has_other_sender", [False, True])
def test_a_sender_that_lags_too_far_gets_the_remedy(site, has_other_sender):
    for now_s in site.seconds(30):
        site.click(now_s, now_s)
        if has_other_sender:
            assert site.show(now_s, now_s)

    assert site.show("recent", 10)
    assert not site.show("old", 0)
    assert "If the sender lags, raise join.remember" in site.service.rejection


@pytest.mark.parametrize("has_other_sender", [False, True])
def test_impressions_in_local_time_are_rejected_from_the_first_click(site, has_other_sender):
    accepted = []
    for now_s in site.seconds(30):
        accepted.append(site.show(now_s, now_s - 5 * 3_600))
        if has_other_sender:
            assert site.show(f"other{now_s}", now_s)
        if now_s == 0:
            site.click(now_s, now_s)

    assert accepted == [True] + [False] * 29
    assert "correct the sender's clock or time zone, or omit" in site.service.rejection
    assert site.show("corrected", 30)


def test_late_clicks_do_not_block_a_sender_that_lags(site):
    for now_s in site.seconds(30):
        assert site.show(now_s, now_s - 8), site.service.rejection
        site.click(now_s, now_s)


def test_a_backfill_is_accepted_although_its_clicks_are_late(site):
    for now_s in site.seconds(30):
        assert site.show(now_s, now_s - 86_400), site.service.rejection
        site.click(now_s, now_s - 86_000)
