"""What the status page calls wrong, and that it says so of nothing else."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import pytest
from numpy.random import default_rng

from tests.cluster.status_page.synthetic import healthy_job, job_at, unhealthy_job
from trilith.cluster.coordinator.reports import GuardStatus, ServedModel, Trainer, Unresponsive
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.metrics import JobMetrics
from trilith.ingest.joiner.status import JoinStatus
from trilith.ps.block.block import Cursor
from trilith.ps.stream import stage_partition_name
from trilith.serving.server.rejections import RecentRejections
from trilith.serving.server.request_counts import RequestCounts
from trilith.serving.server.served_models import ModelsReport, ModelStatus
from trilith.worker.metrics.progress import HistoryProgress
from trilith.worker.metrics.recent_records import QuarantinedShare

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.reports import Level, TrainerState
    from trilith.cluster.status_page.snapshot import JobSnapshot

WELL = job_at(900.0, default_rng(1))


def test_healthy_job_has_no_problems() -> None:
    job, _, _ = healthy_job()
    assert find_problems(job) == []


@pytest.mark.parametrize(("left_us", "expected"), [(1, [("A gap", "expiry")]), (0, [])])
def test_a_gap_that_expired_embeddings_is_a_problem_until_they_are_refilled(left_us, expected):
    shards = [
        replace(shard, expiry_gap="A gap", refilled_us=shard.event_ts_us + left_us)
        for shard in WELL.status.shards
    ]
    problems = find_problems(replace(WELL, status=replace(WELL.status, shards=shards)))
    assert [(problem.text, problem.kind) for problem in problems] == expected


def test_problems_are_sorted_by_severity() -> None:
    job, _, _ = unhealthy_job()
    found = find_problems(job)
    assert [problem.level for problem in found] == ["bad", "bad", "warning", "warning"]
    assert found[0].text.startswith("The guard is holding back model updates: category is missing")
    assert "model version 6,810" in found[0].advice


def test_alarm_shows_three_reasons_and_the_replica_versions() -> None:
    def alarm(epoch, **reported):
        models = ModelsReport(1, "new", (ModelStatus("new", True, 0.0, 0, 0, 0, **reported),))
        promoted = [ServedModel("new", "live", 1.0, 3, 3, None, None, 0)]
        guard = GuardStatus("holding", tuple("abcde"), 0, epoch)
        status = replace(WELL.status, guard=guard, models=promoted)
        replicas = [replace(replica, models=models) for replica in WELL.replicas]
        return find_problems(replace(WELL, status=status, replicas=replicas))[0]

    found = alarm(0, epochs=(160, 160))
    assert found.text.endswith("updates: a; b; c; and 2 more")
    assert found.advice.startswith("replicas serve new at version 160; they have not all reverted")
    found = alarm(47, epochs=(9, 8), checkpoint=Cursor(9, 1))
    assert found.advice == "replicas serve new at version 9 until the hold ends"


def with_stale_replicas(job: JobSnapshot) -> JobSnapshot:
    old = [replace(replica, status=replace(replica.status, age_s=42.0)) for replica in job.replicas]
    return replace(job, replicas=old)


def with_workers(job: JobSnapshot, **changes: Any) -> JobSnapshot:
    return replace(job, workers=[replace(worker, **changes) for worker in job.workers])


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda job: replace(job, status=replace(job.status, state="failed")), "has failed"),
        (
            lambda job: replace(job, status=replace(job.status, paused=("publishing",))),
            "Publishing is paused",
        ),
        (
            lambda job: replace(job, leaders={0: "shard-0.0"}),
            "1 shard without a leader",
        ),
        (lambda job: replace(job, replicas=[]), "no requests are served"),
        (
            lambda job: replace(job, absent={"events": "no answer for 5 s"}),
            "Events are not being accepted: the process events is down, no answer for 5 s",
        ),
        (
            lambda job: replace(job, absent={"worker-1": "its process has ended"}),
            "worker-1 is down: its process has ended",
        ),
        (lambda job: replace(job, replicas=job.replicas[:2]), "1 replica of 3 not ready"),
        (
            lambda job: replace(job, absent={"replica-2": "no answer for 3 s"}),
            "replica-2 is down: no answer for 3 s",
        ),
        (
            lambda job: replace(job, absent={"shard-0.0": "no answer for 3 s"}),
            "shard-0.0, which leads shard 0, is down: no answer for 3 s",
        ),
        (
            lambda job: replace(job, absent={"shard-0.1": "no answer for 3 s"}),
            "shard-0.1 is down: no answer for 3 s",
        ),
        (
            lambda job: replace(job, joining=JoinStatus(fault="the disk is full")),
            "Events are not being joined into examples: the disk is full",
        ),
        (
            lambda job: replace(job, joining=JoinStatus(stalled_s=21.0)),
            "The joiner has produced no examples for 21 s",
        ),
        (
            lambda job: with_workers(job, unread="no Kafka broker answers at ml-9:9092"),
            "The stream cannot be read: no Kafka broker answers at ml-9:9092",
        ),
        (
            lambda job: with_workers(job, stalled_s=7.0, stalled_at="read"),
            "Reading the stream has been blocked for 7 s",
        ),
        (
            lambda job: with_workers(job, stalled_s=7.0, stalled_at="push"),
            "Training has stalled for 7 s, although the stream has more records",
        ),
        (with_stale_replicas, "42 s old"),
    ],
)
def test_each_problem_has_a_message(
    change: Callable[[JobSnapshot], JobSnapshot], text: str
) -> None:
    [problem] = find_problems(change(WELL))
    assert text in problem.text


def test_standby_that_cannot_follow_reports_the_reason() -> None:
    alone = [replace(shard, standby_epoch=None) for shard in WELL.status.shards]
    job = replace(WELL, status=replace(WELL.status, shards=alone))
    [problem] = find_problems(job)
    assert (problem.text, problem.advice) == ("Shard 0, 1 has no standby", "a standby is starting")
    [problem] = find_problems(replace(job, standby_faults={1: "a base is damaged"}))
    assert problem.advice == "the standby cannot follow its leader: a base is damaged"


def test_unready_replica_reports_the_reason() -> None:
    fault = "shard 1 at ml-2:9000 does not answer"
    idle = [
        replace(replica, status=replace(replica.status, ready=False, last_error=fault))
        for replica in WELL.replicas
    ]
    [problem] = find_problems(replace(WELL, replicas=idle))
    assert problem.advice == fault
    [problem] = find_problems(replace(WELL, replicas=[*WELL.replicas[:2], idle[2]]))
    assert problem.advice == f"the other replicas are serving; {fault}"


def test_failed_requests_are_reported_without_counting_invalid_requests() -> None:
    def requested(**by_code: int) -> JobSnapshot:
        return replace(WELL, lately=RequestCounts(by_code))

    assert find_problems(requested(OK=500, INVALID_ARGUMENT=400)) == []
    assert find_problems(requested(OK=3, INTERNAL=1)) == []  # too few to say
    [problem] = find_problems(requested(OK=800, RESOURCE_EXHAUSTED=200))
    assert problem.text == "20% of requests fail, most with RESOURCE_EXHAUSTED"
    assert "add more" in problem.advice


def test_a_high_share_of_rejected_requests_is_reported_with_its_commonest_cause() -> None:
    def problems(calls: int, **by_cause: int) -> list[str]:
        first, *others = WELL.replicas
        first = replace(first, rejections=RecentRejections(calls, by_cause))
        return [problem.text for problem in find_problems(replace(WELL, replicas=[first, *others]))]

    assert problems(5, typo=5) == []
    assert problems(10_000, typo=100) == []
    assert problems(100, typo=10, token=30) == [
        "40% of requests are rejected, most often for token"
    ]


def test_a_replica_without_its_port_is_reported() -> None:
    first, *others = WELL.replicas
    first = replace(first, port_fault="127.0.0.1:8500 cannot be listened on")
    [problem] = find_problems(replace(WELL, replicas=[first, *others]))
    assert "127.0.0.1:8500 cannot be listened on" in problem.text


def test_stale_weights_are_not_a_problem_without_new_training() -> None:
    finished = with_stale_replicas(replace(WELL, status=replace(WELL.status, state="finished")))
    assert find_problems(finished) == []
    sealed = [replace(shard, epoch=shard.epoch + 1) for shard in WELL.status.shards]
    [problem] = find_problems(replace(finished, status=replace(finished.status, shards=sealed)))
    assert "42 s old" in problem.text


def test_a_hung_server_is_severe_although_other_replicas_serve() -> None:
    hung_child = [replace(WELL.replicas[0], silent_pids=(71,)), *WELL.replicas[1:]]
    [problem] = find_problems(replace(WELL, replicas=hung_child))
    assert (problem.level, "process 71" in problem.text) == ("bad", True)

    for why, level in ((Unresponsive("no response for 2 s"), "bad"), ("it exited", "warning")):
        [problem] = find_problems(replace(WELL, absent={"replica-0": why}))
        assert problem.level == level


def test_a_worker_that_quarantines_most_records_is_severe() -> None:
    share = QuarantinedShare(0.9, "the label 'click' is missing")
    [problem] = find_problems(replace(WELL, workers=[replace(WELL.workers[0], quarantined=share)]))
    assert problem.level == "bad"
    assert problem.text == f"90% of the recent records are quarantined: {share.reason}"


@pytest.mark.parametrize("stage", ["history", "live"])
def test_stale_weights_are_a_fault_in_both_stages(stage) -> None:
    epoch = max(WELL.replicas[0].status.epochs) + 2
    positions = {stage_partition_name(stage, 1, "p"): 10}
    shards = [
        replace(shard, positions=positions, epoch=epoch, standby_epoch=epoch)
        for shard in WELL.status.shards
    ]
    job = with_stale_replicas(replace(WELL, status=replace(WELL.status, shards=shards)))
    assert [problem.kind for problem in find_problems(job)] == ["weights"]


def test_backfilling_job_still_reports_leaderless_shards() -> None:
    """What users get is as old as that history meanwhile, which is no fault."""
    state = str(HistoryProgress(0.63, 240.0))
    assert (
        find_problems(with_stale_replicas(replace(WELL, status=replace(WELL.status, state=state))))
        == []
    )
    status = replace(WELL.status, state=state)
    alone = replace(WELL, status=status, leaders={0: "shard-0.0"})
    assert [problem.text for problem in find_problems(alone)] == ["1 shard without a leader"]


def with_external_trainer(
    trainer: Trainer, *, label: Literal["live", "candidate"] = "live"
) -> JobSnapshot:
    """The job whose servers answer with a model that another job learns."""
    share = 1.0 if label == "live" else 0.05
    other = ServedModel("new", label, share, 3, 3, 0.0, 900.0, 10, trainer=trainer)
    own = ServedModel("recipes", "candidate", 0.0, 3, 3, 0.0, 0.1, 10)
    models = (other, own) if label == "live" else (replace(own, label="live", share=0.95), other)
    return replace(WELL, status=replace(WELL.status, models=models))


NEW = Trainer("new", "s3://models/new", "alive", "ml-7", 4711, 900.0, 1_700_000_000_000_000)


@pytest.mark.parametrize(
    ("state", "level", "text"),
    [
        (
            "vanished",
            "bad",
            "live model, new, is no longer training: the job new has died (process 4711 on ml-7)",
        ),
        ("ended", "warning", "the job new ended at 2023-11-14 22:13:20 UTC"),
        ("silent", "warning", "the job new has not renewed its lease for 15 min 00 s"),
        ("replacing", "warning", "the coordinator of the job new has died"),
        ("unknown", "warning", "store s3://models/new cannot be read"),
    ],
)
def test_trainer_problems_of_a_served_model_are_reported(
    state: TrainerState, level: Level, text: str
) -> None:
    [problem] = find_problems(with_external_trainer(replace(NEW, state=state)))
    assert problem.level == level
    assert text in problem.text
    [problem] = find_problems(with_external_trainer(replace(NEW, state=state), label="candidate"))
    assert problem.level == "warning"
    assert "challenger new, which serves 5 % of the requests," in problem.text


def test_promoted_model_with_an_idle_stream_is_healthy_at_any_age() -> None:
    """Nor is the age of the job's own model, which nobody gets."""
    assert find_problems(with_stale_replicas(with_external_trainer(NEW))) == []


def test_every_problem_on_the_page_is_exported_to_prometheus() -> None:
    job = replace(WELL, lately=RequestCounts({"OK": 800, "RESOURCE_EXHAUSTED": 200}))
    families = {family.name: family for family in JobMetrics(lambda: job).collect()}
    reported = {sample.labels["kind"] for sample in families["trilith_job_problem"].samples}
    assert reported == {problem.kind for problem in find_problems(job)} == {"requests"}
