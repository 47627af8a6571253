"""Every impression gives one example with the right labels, in whatever order records come."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.ingest.joiner.reference import Action, Impression, examples_in, expected, records
from trilith.ingest.errors import JoinSpecError
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.records import AFTER_ALL
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

LABELS = (
    LabelSpec("click", "click", 10),
    LabelSpec("purchase", "purchase", 40, delay=True),
)
DWELL = LabelSpec("dwell", "dwell", 20, "largest", delay=True)
LAST = LabelSpec("stars", "rate", 30, "last")
SPECS = [
    JoinSpec((*LABELS, DWELL, LAST), remember_us=1_000),
    JoinSpec((*LABELS, DWELL), "drop", 5, remember_us=1_000),
    # The delay would be that of the action which comes first.
    JoinSpec(
        (LABELS[0], LabelSpec("purchase", "purchase", 40)), "fake_negatives", remember_us=1_000
    ),
    JoinSpec((*LABELS, DWELL, LAST), "two_windows", 5, remember_us=1_000),
]

times = st.integers(0, 100)
impressions = st.builds(Impression, st.sampled_from("abc"), st.integers(0, 2), st.just(0))
actions = st.builds(
    Action,
    st.sampled_from("abcd"),
    st.integers(0, 2),
    times,
    st.sampled_from(["click", "purchase", "dwell", "rate", "scroll"]),
    st.sampled_from([1.0, 2.0, 3.5]),
)


@st.composite
def deliveries(draw: st.DrawFn) -> list[list[Impression | Action]]:
    """Steps of records in any order, some of them several times."""
    shown = {
        (impression.request_id, impression.item): impression
        for impression in draw(st.lists(impressions, max_size=9))
    }
    timed = [
        Impression(impression.request_id, impression.item, draw(times))
        for impression in shown.values()
    ]
    events: list[Impression | Action] = [*timed, *draw(st.lists(actions, max_size=20))]
    again = draw(st.lists(st.sampled_from(events), max_size=8)) if events else []
    order = draw(st.permutations([*events, *again]))
    cuts = sorted(draw(st.lists(st.integers(0, len(order)), max_size=6)))
    return [list(order[a:b]) for a, b in zip([0, *cuts], [*cuts, len(order)], strict=True)]


def run_joiner(
    spec: JoinSpec, steps: Sequence[Sequence[Impression | Action]], part: int = 0, parts: int = 1
) -> tuple[Joiner, list[pa.RecordBatch]]:
    """What a joiner writes whose watermark is as high as it may be."""
    joiner, found = Joiner(spec, part=part, parts=parts), []
    seen: set[Impression | Action] = set()
    for number, step in enumerate(steps):
        seen.update(step)
        to_come = [
            event.event_ts_us
            for later in steps[number + 1 :]
            for event in later
            if event not in seen
        ]
        output = joiner.step(
            records([event for event in step if isinstance(event, Impression)]),
            records([event for event in step if isinstance(event, Action)]),
            min(to_come, default=200),
        )
        found.append(output.examples)
    found.append(joiner.step(None, None, AFTER_ALL).examples)
    return joiner, [batch for batch in found if batch is not None]


def split(
    steps: Sequence[Sequence[Impression | Action]],
) -> tuple[list[Impression], list[Action]]:
    events = [event for step in steps for event in step]
    return (
        [event for event in events if isinstance(event, Impression)],
        [event for event in events if isinstance(event, Action)],
    )


@pytest.mark.parametrize("spec", SPECS, ids=lambda spec: spec.policy)
@given(steps=deliveries())
def test_each_impression_gives_one_example_with_the_labels_of_its_windows(
    spec: JoinSpec, steps: list[list[Impression | Action]]
) -> None:
    joiner, found = run_joiner(spec, steps)
    shown, acted = split(steps)
    assert examples_in(spec, found) == expected(spec, shown, acted)
    assert joiner.waiting == 0
    counts = joiner.counts
    assert counts.impressions == len(shown) == counts.examples + counts.duplicates
    assert joiner.segments.n_bytes == sum(
        joiner.segments.load_segment(number).nbytes for number in [joiner.segments.newest] if shown
    )


def test_action_at_the_window_end_counts_when_the_watermark_equals_it() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 10),)))
    assert joiner.step(records([Impression("a", 1, 5)]), None, 15).examples is None
    examples = joiner.step(None, records([Action("a", 1, 15, "click")]), 16).examples
    assert examples["click"].to_pylist() == [1]


@given(steps=deliveries(), parts=st.integers(2, 3))
def test_partitioned_joiners_match_a_single_joiner(
    steps: list[list[Impression | Action]], parts: int
) -> None:
    spec = SPECS[0]
    results = [run_joiner(spec, steps, part, parts) for part in range(parts)]
    found = examples_in(spec, [batch for _, batches in results for batch in batches])
    assert found == expected(spec, *split(steps))
    assert sum(joiner.counts.impressions for joiner, _ in results) == len(split(steps)[0])


def test_late_impression_is_joined_once_within_the_deduplication_window() -> None:
    spec = JoinSpec((LabelSpec("click", "click", 10),), remember_us=100)
    joiner = Joiner(spec)
    late, acted = Impression("a", 1, 5), Action("a", 1, 7, "click")
    assert joiner.step(None, records([acted]), 50).examples is None
    first = joiner.step(records([late, late]), None, 60).examples
    assert first is not None
    assert first["click"].to_pylist() == [1]
    assert joiner.step(records([late]), None, 90).examples is None
    assert joiner.counts.duplicates == 2
    joiner.step(None, None, 116)
    # By now nobody knows whether it was there.
    assert joiner.step(records([late]), None, 116).examples is None
    assert joiner.counts.too_late == 1


@pytest.mark.parametrize("values", [(5.0, 3.0), (3.0, 5.0)])
def test_stream_order_breaks_ties_between_simultaneous_actions(
    values: tuple[float, float],
) -> None:
    spec = JoinSpec(tuple(LabelSpec(keep, "rate", 30, keep) for keep in ("first", "last")))
    first, last = (Action("a", 1, 7, "rate", value) for value in values)
    _, [found] = run_joiner(spec, [[Impression("a", 1, 5), first, last, first]])
    assert (found["first"][0].as_py(), found["last"][0].as_py()) == values


def test_a_chunk_longer_than_all_windows_loses_nothing() -> None:
    spec = JoinSpec((LabelSpec("click", "click", 10),), remember_us=20)
    joiner = Joiner(spec)
    shown = [Impression(f"r{at}", 0, at) for at in range(0, 200, 5)]
    acted = [
        Action(impression.request_id, 0, impression.event_ts_us + 3, "click")
        for impression in shown[::2]
    ]
    joiner.step(None, records(acted), 0)
    found = joiner.step(records(shown), None, 190).examples
    last = joiner.step(None, None, AFTER_ALL).examples
    assert found is not None
    assert last is not None
    assert examples_in(spec, [found, last]) == expected(spec, shown, acted)


def test_corrections_are_interleaved_in_event_time_order() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 100),), "fake_negatives"))
    shown = [Impression(f"r{at}", 0, at) for at in range(0, 100, 10)]
    acted = [Action("r0", 0, 35, "click"), Action("r20", 0, 75, "click")]
    found = joiner.step(records(shown), records(acted), 100).examples
    assert found is not None
    assert np.flatnonzero(found["corrects"].to_numpy(zero_copy_only=False)).tolist() == [4, 9]


def test_positive_corrects_the_earlier_negative() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 100),), "fake_negatives"))
    shown = records([Impression("a", 0, 0), Impression("b", 0, 0)])
    assert shown is not None
    shown = shown.append_column("score", pa.array([0.2, None]))
    found = joiner.step(shown, records([Action(r, 0, 1, "click") for r in "ab"]), 1).examples
    assert found is not None
    assert found["weight"].to_pylist() == [1.0, 1.0, 1.25, 1.0]


def test_features_can_be_added_removed_and_change_type() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 10),)))
    features: list[dict[str, Any]] = [{"x": [7]}, {"x": ["8"], "y": [0.5]}, {"y": [1]}]
    for at, columns in enumerate(features):
        shown = {"request_id": [f"r{at}"], "event_ts_us": [at], **columns}
        joiner.step(pa.record_batch(shown), None, 0)
    found = joiner.step(None, None, AFTER_ALL).examples
    assert found is not None
    assert found.select(["x", "y", "click"]).to_pylist() == [
        {"x": "7", "y": None, "click": 0},
        {"x": "8", "y": 0.5, "click": 0},
        {"x": None, "y": 1.0, "click": 0},
    ]


def test_actions_without_an_impression_are_dropped_and_counted() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 10),), remember_us=100))
    alone = Action("a", 1, 5, "click")
    joiner.step(None, records([alone, alone]), 0)
    joiner.step(None, None, 105)
    assert joiner.counts.actions_alone == 0
    joiner.step(None, None, 106)
    assert (joiner.counts.actions, joiner.counts.actions_alone) == (2, 2)


def test_records_that_cannot_be_joined_are_counted() -> None:
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 10),)))
    shown = pa.record_batch(
        {"request_id": [None, "", "a", "b", "c"], "event_ts_us": [1, 1, None, 1 << 62, 1]}
    )
    acted = pa.record_batch(
        {
            "request_id": ["c", "c", None],
            "event_ts_us": [2, None, 2],
            "action": ["click"] * 3,
            "value": ["much", "1", "1"],
        }
    )
    joiner.step(shown, acted, 0, latest_us=1_000)
    found = joiner.step(None, None, 20).examples
    assert found is not None
    assert found["request_id"].to_pylist() == ["c"]
    assert joiner.counts.unusable_impressions == 4
    assert joiner.counts.unusable_actions == 3
    nothing = pa.record_batch({"x": pa.nulls(0)})  # as of records that were lost
    joiner.step(nothing, nothing, 0)
    joiner.step(pa.record_batch({"x": [1]}), pa.record_batch({"y": [1]}), 0)
    assert joiner.counts.unusable_impressions == 5
    assert joiner.counts.unusable_actions == 4


def test_join_stays_correct_with_many_impressions() -> None:
    seed = 5
    rng = np.random.default_rng(seed)
    n, spec = 20_000, SPECS[0]
    shown = [Impression(f"r{i // 4}", i % 4, i // 100) for i in range(n)]
    acted = [
        Action(shown[i].request_id, shown[i].item, shown[i].event_ts_us + int(late), "purchase")
        for i, late in zip(rng.integers(0, n, n // 10), rng.integers(0, 60, n // 10), strict=True)
    ]
    joiner, found = Joiner(spec), []
    by_time = sorted(acted, key=lambda action: action.event_ts_us)
    at = 0
    for begin in range(0, n, 2_000):
        now = begin // 100 + 50
        until = next((i for i in range(at, len(by_time)) if by_time[i].event_ts_us >= now), n)
        step = joiner.step(
            records(shown[begin : begin + 2_000]), records(by_time[at:until]), now - 50
        )
        at = until
        found.append(step.examples)
    found.append(joiner.step(None, records(by_time[at:]), AFTER_ALL).examples)
    batches = [batch for batch in found if batch is not None]
    assert examples_in(spec, batches) == expected_by_request(spec, shown, acted), f"seed {seed}"


def expected_by_request(
    spec: JoinSpec, shown: Sequence[Impression], acted: Sequence[Action]
) -> object:
    by_request: dict[str, tuple[list[Impression], list[Action]]] = {}
    for impression in shown:
        by_request.setdefault(impression.request_id, ([], []))[0].append(impression)
    for action in acted:
        by_request[action.request_id][1].append(action)
    total = expected(spec, [], [])
    for events in by_request.values():
        total.update(expected(spec, *events))
    return total


@pytest.mark.parametrize(
    ("make", "advice"),
    [
        (lambda: JoinSpec(()), "define 1 to 32"),
        (lambda: JoinSpec((LABELS[0], LABELS[0])), "rename the label"),
        (lambda: JoinSpec((LabelSpec("item", "click", 1),)), "rename the label"),
        (lambda: JoinSpec((LabelSpec("click", "click", 0),)), "must be positive"),
        (lambda: JoinSpec(LABELS, "drop"), "needs a first window"),
        (lambda: JoinSpec(LABELS, "wait", 5), "has no first window"),
        (lambda: JoinSpec(LABELS, "drop", 40), "shorter than the longest"),
        (lambda: JoinSpec((DWELL,), "fake_negatives"), "choose another policy"),
        (lambda: JoinSpec(LABELS, remember_us=0), "remember must be positive"),
    ],
)
def test_invalid_settings_are_rejected(make: object, advice: str) -> None:
    with pytest.raises(JoinSpecError, match=advice):
        make()  # type: ignore[operator]


def test_a_backlog_of_wide_examples_is_written_in_steps_of_limited_size(monkeypatch) -> None:
    monkeypatch.setattr("trilith.ingest.joiner.joiner._MOST_EXAMPLE_BYTES", 100_000)
    shown = {"request_id": [*map(str, range(500))], "event_ts_us": np.arange(500)}
    joiner = Joiner(SPECS[0])
    joiner.step(pa.record_batch({**shown, "text": ["x" * 1_000] * 500}), None, 0)
    batches = [joiner.step(None, None, AFTER_ALL).examples for _ in range(6)]
    assert all(0 < len(batch) <= 100 for batch in batches)
    assert pa.Table.from_batches(batches)["request_id"].to_pylist() == shown["request_id"]
