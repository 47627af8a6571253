"""Progress lines fit a terminal, and the warnings that they omit become events."""

from __future__ import annotations

import io
import random
import re
from types import SimpleNamespace

import pytest
from rich.console import Console

from tests.seeds import seed_of
from trilith.base import formatting
from trilith.base.reasons import Reason, ReasonCode
from trilith.cli import join
from trilith.cli.admin import progress as admin_progress
from trilith.cli.progress_line import ProgressEvents, progress_line
from trilith.cli.reporter import LineReporter, progress_panel
from trilith.worker.metrics.diagnosis import Underperformance
from trilith.worker.metrics.loop_diagnosis import LoopProblem
from trilith.worker.metrics.progress import HistoryProgress, RunProgress
from trilith.worker.metrics.retrieval import RetrievalSummary


@pytest.fixture
def rng() -> random.Random:
    print(f"seed {(seed := seed_of())}")
    return random.Random(seed)  # noqa: S311


def random_count(rng: random.Random) -> int:
    return int(10 ** rng.uniform(0, 19))


def random_text(rng: random.Random) -> str:
    return " ".join("x" * rng.randint(1, 30) for _ in range(rng.randint(1, 20)))


def random_progress(rng: random.Random) -> RunProgress:
    """Return a progress with a random set of features, and numbers of any size."""

    def metric() -> float:
        return rng.choice([rng.random(), rng.random(), 10 ** rng.uniform(-30, 300), float("nan")])

    counts = ("examples", "examples_per_s", "rows", "late", "repeated", "batches_dropped")
    fields = {name: random_count(rng) for name in counts} | {
        **{name: metric() for name in ("auc", "log_loss", "rmse")},
        "elapsed_s": 10 ** rng.uniform(-1, 9),
        "staleness_s": 10 ** rng.uniform(-3, 9),
        "state": rng.choice(["paused", "rolling back", "failing over", "finished", "failed"]),
        "is_publishing": False,
        "history": HistoryProgress(rng.random(), 10 ** rng.uniform(0, 9)),
        "quarantined": {random_text(rng): random_count(rng) for _ in range(rng.randint(1, 6))},
        "ranking": {name: metric() for name in ("gauc", "ndcg@10", "mrr")},
        "retrieval": RetrievalSummary(1_000, hit_rate=metric(), popular_hit_rate=metric()),
        "loop": {"loop_recent_clicks_per_request": metric()},
        "store": "failing",
        "held": [random_text(rng)],
        "stall": random_text(rng),
        "underperformance": Underperformance(random_text(rng), random_text(rng)),
        "loop_problem": LoopProblem(random_text(rng), random_text(rng)),
    }
    share = rng.random()
    chosen = {name: value for name, value in fields.items() if rng.random() < share}
    if "state" in chosen:  # only a job that trains can be catching up
        chosen.pop("history", None)
    return RunProgress(**chosen)


@pytest.mark.parametrize(("is_terminal", "columns"), [(False, 160), (True, 160), (True, 80)])
def test_every_progress_line_fits_and_no_warning_is_lost(rng, is_terminal, columns) -> None:
    for _ in range(150):
        out, progress = io.StringIO(), random_progress(rng)
        reporter = LineReporter(
            Console(file=out, width=columns, force_terminal=is_terminal, color_system=None)
        )
        reporter.show_step(random_text(rng))
        reporter.show_progress(progress)
        step, *events, line = out.getvalue().splitlines()
        assert max(len(step.replace("…", "...")), len(line)) <= min(columns, 100)
        assert re.match(r" *[\d.]+ s  \S+ examples", line)
        assert all(event.startswith(("==> warning: ", "    ")) for event in events)
        reported = " ".join(" ".join(events).split())
        assert progress.stall in reported
        for is_present, flag, text in (
            (progress.held, "publishing held", "Publishing is held"),
            (progress.store, "store failing", "Checkpoints are not being saved"),
            (progress.loop_problem, "loop problem", str(progress.loop_problem)),
        ):
            assert bool(is_present) == (flag in line or text in reported)
        assert all(part in reported for part in progress.underperformance or ())
        for count in (progress.late, progress.batches_dropped, sum(progress.quarantined.values())):
            assert not count or f": {count:,}" in reported


def test_the_panel_fits_whatever_it_shows(rng) -> None:
    console = Console(file=io.StringIO(), width=200)
    for _ in range(20):
        console.print(progress_panel(random_text(rng), random_progress(rng)))
    assert max(map(len, console.file.getvalue().splitlines())) <= 80


def test_a_usual_job_keeps_its_main_fields() -> None:
    progress = RunProgress(
        elapsed_s=125.0,
        examples=12_345_678,
        examples_per_s=98_765.0,
        auc=0.75123,
        log_loss=0.41234,
        ranking={"gauc": None},  # unknown, so it must not displace a field
        rows=1_234_567,
        staleness_s=0.61,
    )
    assert progress_line(progress) == (
        "  125.0 s  12,345,678 examples  98.8k/s  auc 0.7512  log loss 0.4123  1.23M rows  staleness 610 ms"
    )


@pytest.mark.parametrize(
    ("counts_by_time", "reported"),
    [
        ({0: 0, 1: 1, 2: 9, 3: 10, 4: 99, 5: 1_000}, ["1", "10", "1,000"]),
        ({0: 100, 599: 200, 600: 300, 1_199: 400, 1_200: 400, 9_000: 400}, ["100", "300", "400"]),
        ({0: 500, 1: 0, 2: 3}, ["500", "3"]),  # a rollback
        ({9_000: 100, 0: 100, 599: 200, 600: 300}, ["100", "300"]),  # a new coordinator
    ],
)
def test_a_growing_count_is_reported_at_each_power_of_ten_and_every_ten_minutes(
    counts_by_time, reported
) -> None:
    out = io.StringIO()
    reporter = LineReporter(Console(file=out))
    for elapsed_s, count in counts_by_time.items():
        reporter.show_progress(RunProgress(elapsed_s=elapsed_s, quarantined={"no label": count}))
    assert re.findall(r"quarantined: ([\d,]+)\n    \1 × no label", out.getvalue()) == reported


def test_quarantined_records_come_with_advice_for_the_most_frequent_reason() -> None:
    out = io.StringIO()
    quarantined = {"no label": 1, Reason("more than 3 fields", ReasonCode.FIELD_COUNT): 2}
    LineReporter(Console(file=out)).show_progress(RunProgress(quarantined=quarantined))
    assert "If this is unexpected, set source.delimiter" in out.getvalue()


@pytest.mark.parametrize("state", ["paused", "rolling back", "failed", "finished"])
def test_a_stall_is_resolved_only_when_the_job_trains_again(state) -> None:
    events = ProgressEvents()
    assert list(events.update(RunProgress(stall="no data"), "")) == ["warning: no data"]
    assert list(events.update(RunProgress(state=state), "")) == []
    assert list(events.update(RunProgress(), "")) == ["resolved: stalled"]


def test_the_joiners_lines_fit_and_keep_every_count(rng) -> None:
    class Counts:
        def __getattr__(self, name: str) -> int:
            return random_count(rng)

    for _ in range(50):
        text = join._format_progress(
            SimpleNamespace(counts=Counts(), waiting_count=1, waits_for=None)
        )
        assert max(map(len, text.splitlines())) <= 100
        assert len(re.findall(r"\d [a-z]", text)) == 19


def test_the_steps_of_ps_admin_fit(rng, capsys) -> None:
    for _ in range(50):
        done = SimpleNamespace(wait=lambda _, results=[True, False]: results.pop())
        admin_progress._print_progress(admin_progress.ProgressText(random_text(rng)), done)
        [line] = capsys.readouterr().err.splitlines()
        assert len(line.replace("…", "...")) <= 100
        assert line.endswith(" … 0 s")


@pytest.mark.parametrize(
    ("value", "text"),
    [(9_999, "9,999"), (10_000, "10k"), (999_499, "999k"), (999_500, "1M"), (2**63, "9.22e+18")],
)
def test_compact_counts_keep_three_digits(value, text) -> None:
    assert formatting.format_compact(value) == text


@pytest.mark.parametrize(
    ("reasons", "text"),
    [
        ("abc", "3 × c; 2 × b; 1 × a"),
        ("abcd", "4 × d; 3 × c; 2 × b; 1 × one other reason"),
        ("abcde", "5 × e; 4 × d; 3 × c; 3 × one of 2 other reasons"),
    ],
)
def test_the_three_most_frequent_reasons_are_shown_with_a_total_of_the_rest(reasons, text) -> None:
    counts = {reason: count for count, reason in enumerate(reasons, start=1)}
    assert formatting.summarize_reason_counts(counts, "; ") == text


def test_job_of_tables_alone_shows_steps_instead_of_metrics() -> None:
    progress = RunProgress(steps=1_200, examples=76_800, examples_per_s=640.0, has_labels=False)
    assert progress_line(progress).split()[2:6] == ["1,200", "steps", "640", "examples/s"]

    console = Console(record=True, width=80, file=io.StringIO())
    console.print(progress_panel("feed", progress))
    panel = console.export_text()
    assert "1,200" in panel
    assert not any(word in panel for word in ("AUC", "quarantined"))
