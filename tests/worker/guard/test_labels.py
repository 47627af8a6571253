"""The guard watches every label."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from tests.worker.guard.labeled_stream import DAY, SETTINGS, WINDOW_S, LabeledStream, false_alarms
from trilith.worker.guard.guard import Guard, encode_guard, restore_guard
from trilith.worker.guard.observation import ObservedLabel
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.window_metrics import OF_MODEL


def scaled(field, factor, head=3):
    def fault(examples):
        getattr(examples, field)[:, head] *= factor

    return fault


def guess_confidently(examples):
    examples.predictions[:, 3] = np.random.default_rng(0).choice(
        [1e-4, 1e-4, 1 - 1e-4], len(examples.labels)
    )


def weigh_positives(examples):
    examples.weights[examples.labels[:, 3] > 0] *= 100


def warmed_up(fourth: str) -> tuple[LabeledStream, Guard]:
    """Return a stream, and a guard that has learned its baseline and was then restarted."""
    stream = LabeledStream(["click", "report", "minutes", fourth], seed=1, examples=4_000)
    guard = Guard(stream.columns, SETTINGS)
    for _ in range(DAY + 12):
        assert not stream.close_window(guard)
    restarted = Guard(stream.columns, SETTINGS)
    restore_guard(restarted, encode_guard(guard))
    return stream, restarted


@pytest.mark.parametrize(
    ("fourth", "fault", "kind", "is_tainted"),
    [
        ("share", scaled("labels", 0), "label", True),
        ("share", scaled("labels", np.nan), "labeled", False),
        ("share", scaled("predictions", 0.1), "calibration", True),
        ("share", scaled("served", 0.1), "served calibration", False),
        ("purchase", scaled("labels", 0), "label", True),
        ("purchase", scaled("labels", np.nan), "labeled", False),
        ("like", guess_confidently, "entropy", True),
        ("revenue", scaled("labels", 0), "nonzero", True),
        ("revenue", scaled("labels", 100), "size", True),
        ("revenue", scaled("predictions", 10), "scale", True),
    ],
)
def test_a_fault_of_the_fourth_label_raises_an_alarm_that_names_it(fourth, fault, kind, is_tainted):
    stream, guard = warmed_up(fourth)
    alarms = stream.close_window(guard, fault)

    assert kind in {alarm.kind for alarm in alarms}
    assert all(str(alarm).startswith(f"label {fourth}: ") for alarm in alarms)
    assert guard.is_tainted == is_tainted
    assert not stream.close_window(guard)


def test_wrong_weights_of_a_labels_positives_raise_an_alarm():
    stream, guard = warmed_up("share")
    [alarm] = stream.close_window(guard, weigh_positives)
    assert str(alarm).startswith("label share: weighted share of positive labels: ")


def test_other_labels_are_checked_while_the_first_is_missing():
    stream, guard = warmed_up("share")

    def fault(examples):
        examples.labels[:, [0, 3]] *= np.nan, 0

    figures = {alarm.figure for alarm in stream.close_window(guard, fault)}
    assert {"labeled of click", "label of share"} <= figures


def test_ignored_and_accepted_kinds_cover_every_label():
    for silence in (
        lambda guard: setattr(guard, "ignored", OF_MODEL),
        lambda guard: guard.accept_kinds(OF_MODEL),
    ):
        stream, guard = warmed_up("share")
        silence(guard)
        assert not stream.close_window(guard, scaled("predictions", 0.1))


def test_a_label_that_starts_late_after_a_backfill_warms_up_again():
    """The history has five times the live stream's rate of shares, and the first live shares arrive after a day."""
    stream = LabeledStream(["click", "report", "minutes", "share"], seed=4, examples=4_000)
    history = DAY + 12
    guard = Guard(stream.columns, SETTINGS, until_us=round((history + 1) * WINDOW_S * 1e6))

    def add_shares(examples):
        examples.labels[::3, 3] = 1

    for windows, change in ((history, add_shares), (DAY, scaled("labels", np.nan))):
        for _ in range(windows):
            assert not stream.close_window(guard, change)
    for _ in range(DAY):
        assert not stream.close_window(guard)

    alarms = stream.close_window(guard, scaled("labels", 0))
    assert "label of share" in {alarm.figure for alarm in alarms}


def test_a_single_label_keeps_its_baseline_if_a_new_label_is_put_before_it():
    single = LabeledStream(["click"], seed=5, examples=4_000)
    guard = Guard(replace(single.columns, labels=(ObservedLabel(),), first_label="click"), SETTINGS)
    for _ in range(DAY + 12):
        assert not single.close_window(guard)

    stream = LabeledStream(["report", "click"], seed=5, examples=4_000)
    stream.window = single.window
    restarted = Guard(stream.columns, SETTINGS)
    restore_guard(restarted, encode_guard(guard))
    assert not stream.close_window(restarted)

    alarms = stream.close_window(restarted, scaled("labels", 0, head=1))
    assert "label of click" in {alarm.figure for alarm in alarms}


@pytest.mark.parametrize("examples", [300, 2_000])
def test_twelve_labels_raise_no_alarm_on_a_clean_stream(examples):
    assert false_alarms(labels=12, seed=2, days=5, examples=examples) == []


@pytest.mark.parametrize(
    ("head", "later", "figures"),
    [(0, 0, {"label of click"}), (3, 0, set()), (3, 30, {"label of share"})],
)
def test_a_baseline_of_only_the_first_label_keeps_it_while_the_others_warm_up(head, later, figures):
    """An earlier release saved this baseline after 40 windows of 5 minutes, in which 22% of the clicks were positive."""
    stream = LabeledStream(["click", "report", "minutes", "share"], seed=3)
    stream.window = 40
    guard = Guard(stream.columns, GuardSection(window_s=300.0, warm_up_s=6_000.0))
    restore_guard(guard, Path(__file__).with_name("first_label_only.state").read_bytes())
    for _ in range(later):
        assert not stream.close_window(guard)

    alarms = stream.close_window(guard, scaled("labels", 0, head))
    assert {alarm.figure for alarm in alarms if alarm.kind == "label"} == figures
