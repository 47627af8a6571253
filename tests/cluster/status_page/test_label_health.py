"""The problems of miscalibrated labels and broken slices."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.cluster.status_page.sliced_stream import draw_label
from tests.cluster.status_page.synthetic import job_at
from trilith.cluster.coordinator.reports import GuardStatus
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.label_health import alarmed_labels
from trilith.cluster.status_page.slice_changes import find_slice_changes
from trilith.worker.guard.guard import Alarm
from trilith.worker.metrics.label_metrics import LabelMetrics, PeriodMetrics

WELL = job_at(900.0, np.random.default_rng(1))


def problems_with(*labels: LabelMetrics, **changes) -> list[str]:
    job = replace(WELL, status=replace(WELL.status, labels=labels), **changes)
    return [problem.text for problem in find_problems(job)]


def scaled(field: str, factor: float, slices=(0,)):
    def fault(examples):
        getattr(examples, field)[np.isin(examples.slices, slices)] *= factor

    return fault


def reverse_order(examples):
    rows = np.flatnonzero(examples.slices == 0)
    order = rows[np.argsort(examples.predictions[rows])]
    examples.predictions[order] = examples.predictions[order[::-1]]


@pytest.mark.parametrize(
    ("fault", "is_amount", "metrics"),
    [
        (scaled("labels", 0), False, {"mean_label", "calibration"}),
        (scaled("labels", 0), True, {"mean_label", "calibration"}),
        (scaled("labels", 100), True, {"mean_label", "calibration"}),
        (scaled("predictions", 0.1), False, {"calibration"}),
        (reverse_order, False, {"auc"}),
    ],
)
def test_a_fault_of_a_small_slice_is_found(fault, is_amount, metrics):
    [change] = find_slice_changes(
        [draw_label(1, examples=60_000, is_amount=is_amount, fault=fault)]
    )
    assert (change.label, change.slice.value) == ("buy", "0")
    assert change.metric in metrics


@pytest.mark.parametrize(
    "stream",
    [{"slices": 2}, {"slices": 200}, {"examples": 500}, {"log_odds": -6}, {"is_amount": True}],
)
def test_drifting_slices_are_not_reported(stream):
    for seed in range(10):
        assert find_slice_changes([draw_label(seed, **stream)]) == []


def test_a_change_of_the_whole_stream_is_not_blamed_on_a_slice():
    assert find_slice_changes([draw_label(1, fault=scaled("labels", 0, range(20)))]) == []


def test_a_fault_of_the_largest_slice_is_blamed_on_no_other():
    [change] = find_slice_changes([draw_label(1, fault=scaled("labels", 0, [1]))])
    assert change.slice.value == "1"


def test_a_ranked_label_has_no_calibration_to_change():
    label = draw_label(1, fault=scaled("predictions", 0.05))
    assert problems_with(label)
    assert problems_with(label, ranked_labels=(0,)) == []


def test_only_the_clearest_slices_are_listed():
    label = draw_label(1, examples=60_000, fault=scaled("labels", 0, (0, 3, 4, 5, 6)))
    *listed, rest = problems_with(label)
    assert [
        text.startswith("Label buy has changed sharply where country is '") for text in listed
    ] == [True] * 3
    assert rest == "Metrics have changed sharply in 2 further slices"


def test_the_miscalibration_of_any_label_is_reported_if_it_exceeds_the_noise():
    def label(name: str, calibration: float, positives: int) -> LabelMetrics:
        period = PeriodMetrics(examples=9_000, positives=positives, calibration=calibration)
        return LabelMetrics(name, recent=period, window=period)

    click = label("click", 1.02, 4_000)
    buy = label("buy", 1.31, 400)
    [text] = problems_with(click, buy)
    assert text.startswith("Label buy: the model predicted 31% more than was observed")
    assert problems_with(click, label("buy", 1.31, 100)) == []
    assert problems_with(click, buy, ranked_labels=(1,)) == []
    assert problems_with(click, replace(buy, window=None)) == []


def test_the_labels_of_an_alarm_are_found_in_its_reasons():
    alarms = Alarm("entropy of buy", 2.0, 0.9), Alarm("missing of click", 1.0, 0.0)
    guard = GuardStatus("holding", tuple(map(str, alarms)))
    status = replace(WELL.status, guard=guard, labels=[LabelMetrics("click"), LabelMetrics("buy")])
    assert alarmed_labels(replace(WELL, status=status)) == ["buy"]
