"""The status counts a feed's requests, and reports its lost clicks and its backlog."""

from dataclasses import replace

import pytest
from rich.console import Console

from tests.cluster.status_page.test_health import WELL
from trilith.base.clock import ManualClock
from trilith.cli.admin.status_screen import status_panel
from trilith.cluster.status_page.health import find_problems
from trilith.ingest.joiner.records import JoinCounts
from trilith.ingest.joiner.status import JoinStatus
from trilith.serving.server.request_counts import REQUESTS, request_counts
from trilith.worker.metrics.stages import StageTimer
from trilith.worker.reporting.heartbeat_thread import build_heartbeat


def test_recommend_requests_are_counted():
    calls = {"Predict": 1, "Recommend": 2, "GetModel": 4}
    samples = [
        (f"{REQUESTS}_total", {"method": name, "code": "OK"}, n) for name, n in calls.items()
    ]
    assert request_counts(samples).success_count == 3


@pytest.mark.parametrize(
    ("earlier", "now", "logged_share", "expected"),
    [
        ((0, 0, 0), (100, 40, 0), 1, "minutes, 40 of 100 clicks"),
        ((10**6, 0, 0), (10**6 + 100, 0, 10), 1, "too late: 10"),
        ((0, 0, 0), (1_000, 99, 0), 1, None),
        ((0, 0, 0), (9, 9, 0), 1, None),
        ((28, 11, 0), (30, 12, 0), 1, "So far, 12 of 30"),
        ((100, 40, 0), (105, 40, 0), 1, None),
        ((0, 0, 0), (1_000, 520, 0), 0.5, None),
        ((0, 0, 0), (1_000, 700, 0), 0.5, "no matching impression: 700"),
    ],
)
def test_lost_clicks_are_a_problem(earlier, now, logged_share, expected):
    earlier, now = (
        JoinCounts(actions=actions, actions_alone=alone, actions_late=late)
        for actions, alone, late in (earlier, now)
    )
    job = replace(WELL, joining=JoinStatus(now, earlier=earlier), logged_share=logged_share)
    texts = [problem.text for problem in find_problems(job)]
    assert expected in texts[0] if expected else not texts


@pytest.mark.parametrize(
    ("is_live", "speed", "is_behind"), [(True, 0.5, True), (True, 1, False), (False, 0.5, False)]
)
def test_backlog_is_a_problem_until_the_stream_is_idle(is_live, speed, is_behind):
    stages = StageTimer(ManualClock())

    def has_backlog():
        workers = [build_heartbeat(worker, stages, 1.0, None) for worker in WELL.workers]
        return any(
            "backlog" in found.text for found in find_problems(replace(WELL, workers=workers))
        )

    for second in range(200):
        if is_live:  # the reader keeps up, and queues its batches
            stages.backlog.record_idle(3_600 + second)
        stages.backlog.record_batch(int(speed * second * 1e6), 3_600 + second)
    assert has_backlog() == is_behind
    stages.backlog.record_idle(3_801)
    stages.backlog.record_wait(3_800)
    assert not has_backlog()


def test_terminal_omits_metrics_without_a_value():
    console = Console(record=True, width=120)
    console.print(status_panel(replace(WELL.status, metrics={"mrr": 0.0, "gauc": None})))
    text = console.export_text()
    assert ("mrr" in text, "gauc" in text) == (True, False)
