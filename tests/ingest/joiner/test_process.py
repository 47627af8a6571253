"""A joiner that stops anywhere and starts again writes what one that never stopped writes."""

from __future__ import annotations

import threading
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from tests.ingest.joiner.reference import Impression, examples_in, expected
from tests.ingest.joiner.streams import ListSink, ListSource, streams
from tests.more import extra_cases
from trilith.base.clock import ManualClock
from trilith.ingest.errors import JoinStoreError
from trilith.ingest.joiner.balance import UNACCOUNTED, join_balances
from trilith.ingest.joiner.process import JoinerProcess, JoinPlan
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.ingest.joiner.store import JoinStore
from trilith.ingest.log.streams import LogStreams

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.system

LABELS = (
    LabelSpec("click", "click", 1_000),
    LabelSpec("purchase", "purchase", 5_000, delay=True),
)
SPECS = [
    JoinSpec(LABELS, remember_us=20_000),
    JoinSpec(LABELS, "drop", 300, remember_us=20_000),
    # The delay would be that of the action which comes first.
    JoinSpec((LABELS[0], replace(LABELS[1], delay=False)), "fake_negatives", remember_us=20_000),
    JoinSpec(LABELS, "two_windows", 300, remember_us=20_000),
]
# Each with the next one, and all others.
CHANGES = [(SPECS[n - 1], SPECS[n]) for n in range(4)]
OTHER_CHANGES = [
    (first, other) for first in SPECS for other in SPECS if (first, other) not in CHANGES
]


class CrashError(Exception):
    """The process ends here."""


def plan_for(folder: Path, seed: int, spec: JoinSpec, sink: ListSink) -> JoinPlan:
    shown, acted = streams(seed)
    rng = np.random.default_rng(seed)
    return JoinPlan(
        spec,
        ListSource({"a": shown[::2], "b": shown[1::2]}, rng),
        ListSource({"0": acted}, rng),
        sink,
        folder,
        memory_bytes=0,
        commit_every_s=0.0,
        lateness_us=1_000,
    )


def run(plan: JoinPlan) -> JoinerProcess:
    with JoinerProcess(plan, ManualClock(1 << 50)) as process:
        process.run(threading.Event())
        return process


@pytest.mark.parametrize(
    ("spec", "seed"),
    [
        *((spec, n % 2) for n, spec in enumerate(SPECS)),
        *extra_cases((s, n) for s in SPECS for n in (2, 3)),
    ],
    ids=lambda value: getattr(value, "policy", value),
)
def test_crash_between_any_two_steps_loses_and_duplicates_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spec: JoinSpec, seed: int
) -> None:
    process, sink, crashes = run_with_crashes(tmp_path, monkeypatch, spec, seed)
    found = examples_in(spec, sink.batches)
    assert found == expected(spec, *streams(seed)), f"seed {seed}, {crashes} crashes"
    assert process.waiting_count == 0
    # Whether an action comes after the end of its impression depends on who is read first; so does
    # whether two labels are corrected at once.
    whole = run_to_end(tmp_path / "whole", seed, spec).counts
    varying = {"actions_late": 0, "corrections": 0, "actions_alone": 0}
    varying |= {"actions_matched": 0, "produced": 0, "appended": 0}
    assert process.counts.appended == sum(map(len, sink.batches))
    assert process.counts.actions_waiting == 0
    assert all(UNACCOUNTED not in balance.outcomes for balance in join_balances(process.counts))
    assert replace(process.counts, **varying) == replace(whole, **varying)
    # After a restart an impression that has ended may not be known any more: what comes later for it is alone.
    shown, acted = streams(seed)
    shown_us = {
        (impression.request_id, impression.item): impression.event_ts_us for impression in shown
    }
    late = [
        a for a in acted if a.event_ts_us > shown_us[a.request_id, a.item] + spec.close_delay_us
    ]
    assert whole.actions_alone == 0
    assert process.counts.actions_alone <= len(late)


@pytest.mark.parametrize("spec", SPECS, ids=lambda spec: spec.policy)
def test_each_view_and_outcome_is_emitted_once_for_counting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spec: JoinSpec
) -> None:
    """Beside the same examples, whose own views and outcomes are marked as counted; whatever crashes."""
    spec = replace(spec, tallied=frozenset({"request_id", "item"}))
    _, sink, crashes = run_with_crashes(tmp_path, monkeypatch, spec, 1)
    rows = [row for batch in sink.batches for row in batch.to_pylist()]
    shown, acted = (Counter[tuple[str, int, int]](), Counter[tuple[str, int, str]]())
    examples = [row for row in rows if row["tally"] == "not"]
    for row in rows:
        if row["tally"] == "shown":
            shown[row["request_id"], row["item"], row["event_ts_us"]] += 1
            assert (row["click"], row["purchase"]) in ((0, 0), (0, None))
        elif row["tally"] == "acted":
            [label] = [name for name in ("click", "purchase") if row[name]]
            acted[row["request_id"], row["item"], label] += 1
    assert examples_in(spec, [pa.RecordBatch.from_pylist(examples)]) == expected(spec, *streams(1))
    assert shown == {(s.request_id, s.item, s.event_ts_us): 1 for s in streams(1)[0]}
    final = expected(replace(spec, policy="wait", first_us=None), *streams(1))
    wanted = {
        (impression.request_id, impression.item, name)
        for impression, labels, _ in final
        for name, value in labels
        if value and name in ("click", "purchase")
    }
    # An action that comes when nothing more is written of its impression is lost to both.
    assert set(acted) <= wanted if spec.policy == "drop" else set(acted) == wanted
    assert set(acted.values()) == {1}, f"{crashes} crashes"


def run_with_crashes(
    folder: Path, monkeypatch: pytest.MonkeyPatch, spec: JoinSpec, seed: int
) -> tuple[JoinerProcess, ListSink, int]:
    """A joiner that was begun again until it came to the end, what it wrote, and how often it crashed."""
    sink = ListSink()
    plan = plan_for(folder, seed, spec, sink)
    rng = np.random.default_rng(seed)
    commit, append = JoinStore.commit, ListSink.append
    calls, crashes = 0, 0

    def crashing(step: int, call: Callable[..., None]) -> Callable[..., None]:
        def called(*args: Any, **kwargs: Any) -> None:
            nonlocal calls
            calls += 1
            where = rng.integers(0, 20)
            if where == 0:
                raise CrashError(f"before {step}")
            call(*args, **kwargs)
            if where == 1:
                raise CrashError(f"after {step}")

        return called

    with monkeypatch.context() as patched:
        patched.setattr(JoinStore, "commit", crashing(2, commit))
        patched.setattr(ListSink, "append", crashing(3, append))
        for _ in range(200):
            try:
                process = run(plan)
            except CrashError:
                crashes += 1
            else:
                break
    assert crashes >= 3, f"seed {seed}"
    return process, sink, crashes


def run_to_end(folder: Path, seed: int, spec: JoinSpec) -> JoinerProcess:
    return run(plan_for(folder, seed, spec, ListSink()))


def test_finished_impressions_leave_no_state_in_the_folder(tmp_path: Path) -> None:
    run_to_end(tmp_path, 1, SPECS[0])
    store = JoinStore(tmp_path)
    held = list(store.segments())
    store.close()
    assert len(held) <= 1  # the one that more could come to


@pytest.mark.parametrize(
    ("before", "after"), [*CHANGES, *extra_cases(OTHER_CHANGES)], ids=lambda spec: spec.policy
)
def test_changing_windows_causes_no_duplicates(
    tmp_path: Path, before: JoinSpec, after: JoinSpec
) -> None:
    sink = ListSink()
    plan = plan_for(tmp_path, 2, before, sink)
    with JoinerProcess(plan, ManualClock(1 << 50)) as process:
        for _ in range(30):
            process.process_next_chunk()
        process.commit()
    run(replace(plan, spec=after))
    examples = [batch.to_pylist() for batch in sink.batches]
    first = [row for rows in examples for row in rows if not row.get("corrects")]
    shown = {(row["request_id"], row["item"]) for row in first}
    assert len(first) == len(shown) == 750


def test_a_stop_just_after_a_start_with_shorter_windows_loses_nothing(tmp_path: Path) -> None:
    sink = ListSink()
    plan = plan_for(tmp_path, 2, SPECS[0], sink)
    for spec, steps in (SPECS[0], 30), (SPECS[1], 0):
        with JoinerProcess(replace(plan, spec=spec), ManualClock(1 << 50)) as process:
            for _ in range(steps):
                process.process_next_chunk()
            process.commit()
    run(replace(plan, spec=SPECS[1]))
    assert sum(batch.num_rows for batch in sink.batches) == 750


def test_labels_can_be_reordered_between_restarts(tmp_path: Path) -> None:
    first, sink = SPECS[0], ListSink()
    second = replace(first, labels=first.labels[::-1])
    plan = plan_for(tmp_path, 3, first, sink)
    for spec in (first, second, second, first):
        with JoinerProcess(replace(plan, spec=spec), ManualClock(1 << 50)) as process:
            for _ in range(15):
                process.process_next_chunk()
            process.commit()
    run(plan)
    assert examples_in(first, sink.batches) == expected(first, *streams(3))


def test_only_one_joiner_can_use_the_folder_at_a_time(tmp_path: Path) -> None:
    plan = plan_for(tmp_path, 1, SPECS[0], ListSink())
    with JoinerProcess(plan), pytest.raises(JoinStoreError, match="in use by another joiner"):
        JoinerProcess(plan)


def test_state_folder_older_than_its_written_examples_is_rejected(tmp_path: Path) -> None:
    sink = ListSink(last_sequence=7)
    with pytest.raises(JoinStoreError, match="is behind the examples"):
        JoinerProcess(plan_for(tmp_path, 1, SPECS[0], sink))


def test_corrupt_folder_is_named_in_the_error(tmp_path: Path) -> None:
    run_to_end(tmp_path, 1, SPECS[0])
    (tmp_path / "data.mdb").write_bytes(b"nothing that LMDB knows" * 1_000)
    with pytest.raises(JoinStoreError, match="join into a new stream"):
        JoinerProcess(plan_for(tmp_path, 1, SPECS[0], ListSink()))


def test_simultaneous_examples_may_exceed_one_append_to_the_log(tmp_path, monkeypatch):
    for module in ("writer", "streams"):
        monkeypatch.setattr(f"trilith.ingest.log.{module}.MOST_APPEND_BYTES", 4_000)
    shown = [Impression(f"r{number}", number, 10) for number in range(500)]
    with LogStreams(tmp_path / "events", ManualClock()) as logs:
        plan = plan_for(tmp_path / "state", 1, SPECS[0], logs.sink("examples", "joiner"))
        rng = np.random.default_rng(1)
        run(replace(plan, impressions=ListSource({"a": shown}, rng), actions=ListSource({}, rng)))
        assert logs.stream("examples").end_offset == len(shown)


@pytest.mark.parametrize(("limit_bytes", "warnings"), [(64 << 20, 0), (1, 1)])
def test_oversized_steps_are_logged_once(tmp_path, monkeypatch, caplog, limit_bytes, warnings):
    monkeypatch.setattr("trilith.ingest.joiner.process._LARGE_STEP_BYTES", limit_bytes)
    run(plan_for(tmp_path, 1, SPECS[0], ListSink()))
    assert caplog.text.count("due at the same instant") == warnings
