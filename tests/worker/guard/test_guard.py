"""The guard over drawn windows: what experiments.guard does for 50 months, here for a few days."""

from __future__ import annotations

import os
from dataclasses import replace
from itertools import count

import numpy as np
import pytest

from experiments.guard import clean_month, run_poisoned
from experiments.observed_stream import COLUMNS, POISONS, WINDOW_S, Season, Stream
from trilith.model.batch import Batch
from trilith.worker.errors import GuardError
from trilith.worker.guard.guard import Guard, encode_guard, restore_guard
from trilith.worker.guard.observation import ObservedColumns
from trilith.worker.guard.observer import StreamObserver
from trilith.worker.guard.rates import RateGuard, UsualRate
from trilith.worker.guard.settings import GuardSection
from trilith.worker.guard.window_metrics import OF_SERVED

FAULTS = bool(os.environ.get("TRILITH_FAULTS"))
SETTINGS = GuardSection(WINDOW_S, warm_up_s=40 * WINDOW_S)


@pytest.mark.parametrize("seed", range(50 if FAULTS else 1))
def test_clean_stream_never_triggers_the_guard(seed: int) -> None:
    assert clean_month(seed, days=30 if FAULTS else 2).alarms == []


@pytest.mark.parametrize("poison", POISONS)
def test_bad_data_pauses_publishing_within_one_window_until_it_ends(poison: str) -> None:
    outcome = run_poisoned((1, poison), Season(), (0.2, 0.25), SETTINGS.warm_up_s, 3 * WINDOW_S)
    assert outcome.alarms == []
    assert outcome.held_s is not None
    assert outcome.held_s <= WINDOW_S
    assert not outcome.let_go
    assert outcome.resumed_s is not None
    assert outcome.resumed_s <= 2 * WINDOW_S


def trained(windows: int = 60) -> tuple[Guard, Stream]:
    guard, stream = Guard(COLUMNS, SETTINGS), Stream(Season(day=1.0, bursts=0.0), 1)
    for number in range(1, windows):
        assert not guard.close_window(number, stream.observe(stream.at(0.5), WINDOW_S))
    return guard, stream


def alarms_in_two_episodes(missing, positives=0.25):
    """Return whether a column that is missing in some records raises an alarm, in two separate episodes."""
    columns = ObservedColumns((), ("pressure",))
    guard = Guard(columns, SETTINGS)
    observer = StreamObserver(columns, SETTINGS, count(0.0, 60.0).__next__)
    rng = np.random.default_rng(1)
    numbers = count(1)

    def close_window(missing=0.0, positives=0.25):
        number = next(numbers)
        values = np.where(rng.random(1000) < missing, np.nan, rng.normal(size=1000))
        labels = (rng.random(1000) < positives).astype(np.float32)
        times_us = np.full(1000, round(number * WINDOW_S * 1e6))
        batch = Batch(1000, {}, values[:, None].astype(np.float32), times_us, labels)
        observer.observe(batch, np.full(1000, 0.25, np.float32), None)
        alarms = guard.close_window(number, observer.snapshot().windows[number])
        return "missing of pressure" in {alarm.figure for alarm in alarms}

    raised = []
    for _ in range(2):
        assert not any(close_window() for _ in range(60))
        raised.append(close_window(missing, positives))
    return raised


def test_a_partly_missing_column_raises_an_alarm_only_the_first_time():
    assert alarms_in_two_episodes(missing=0.5) == [True, False]


@pytest.mark.parametrize(("missing", "positives"), [(1.0, 0.25), (0.5, 0.9)])
def test_a_lost_column_or_bad_labels_raise_an_alarm_every_time(missing, positives):
    assert alarms_in_two_episodes(missing, positives) == [True, True]


@pytest.mark.parametrize("poison", POISONS)
def test_a_repeated_fault_raises_an_alarm_again(poison):
    guard, stream = trained()
    for first in (60, 80):
        assert guard.close_window(first, stream.observe(POISONS[poison](stream.at(0.5)), WINDOW_S))
        for number in range(first + 1, first + 20):
            guard.close_window(number, stream.observe(stream.at(0.5), WINDOW_S))
        assert not guard.alarms


def test_restored_guard_makes_the_same_decisions() -> None:
    guard, stream = trained()
    other = Guard(COLUMNS, SETTINGS)
    restore_guard(other, encode_guard(guard))
    bad = stream.observe(POISONS["labels flipped"](stream.at(0.5)), WINDOW_S)
    found = guard.close_window(60, bad)
    assert [alarm.figure for alarm in found] == [
        alarm.figure for alarm in other.close_window(60, bad)
    ]
    assert "positive labels: 9" in str(found[0])


@pytest.mark.parametrize("data", [b"", b"nothing of the kind", b"\x78\x01"])
def test_invalid_state_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(GuardError):
        restore_guard(Guard(COLUMNS, SETTINGS), data)


def test_baseline_learned_on_different_columns_is_rejected() -> None:
    guard, _ = trained(2)
    with pytest.raises(GuardError, match="different columns"):
        restore_guard(Guard(ObservedColumns(("user",)), SETTINGS), encode_guard(guard))


def test_accepted_change_becomes_the_new_baseline() -> None:
    guard, stream = trained()

    flipped = POISONS["labels flipped"](stream.at(0.5))
    assert guard.close_window(60, stream.observe(flipped, WINDOW_S))
    assert guard.close_window(61, stream.observe(flipped, WINDOW_S))
    guard.accept_as_normal()
    for number in range(62, 80):
        assert guard.close_window(number, stream.observe(flipped, WINDOW_S)) == ()
    assert guard.close_window(80, stream.observe(POISONS["NaNs"](flipped), WINDOW_S))


def test_a_window_with_too_few_examples_does_not_end_an_acceptance():
    guard, stream = trained()
    flipped = POISONS["labels flipped"](stream.at(0.5))
    assert guard.close_window(60, stream.observe(flipped, WINDOW_S))
    guard.accept_as_normal()
    small = stream.observe(flipped, 0.0)
    small.sums[0] = flipped.rate * WINDOW_S  # the usual example count, but no sample
    assert guard.close_window(61, small) == ()
    assert guard.close_window(62, stream.observe(flipped, WINDOW_S)) == ()


def test_guard_raises_no_alarm_before_it_has_a_baseline() -> None:
    guard, stream = trained(20)
    bad = stream.observe(POISONS["labels flipped"](stream.at(0.5)), WINDOW_S)
    assert guard.check_window(20, bad) == guard.close_window(20, bad) == ()
    assert np.isfinite(bad.sums).all()


def test_unobserved_windows_are_not_treated_as_an_upstream_outage() -> None:
    guard, stream = trained()
    nothing = stream.observe(POISONS["upstream stop"](stream.at(0.5)), WINDOW_S)
    assert guard.check_window(75, nothing, 0.1) == ()
    assert guard.check_window(75, nothing, 0.95)


def test_successive_traffic_spikes_raise_no_alarm_unless_extreme() -> None:
    guard, stream = trained()
    usual = stream.at(0.5)
    for number, times in enumerate([4, 4, 14, 14, 14], start=60):
        crowd = replace(usual, rate=times * usual.rate)
        assert guard.close_window(number, stream.observe(crowd, WINDOW_S)) == ()
    crowd = replace(usual, rate=140 * usual.rate)
    assert guard.close_window(65, stream.observe(crowd, WINDOW_S))


def test_high_volume_alarm_persists_when_the_hourly_baseline_changes() -> None:
    rates = RateGuard()
    for number, most in enumerate([1_000.0, 1_000.0, 1_600.0]):
        usual = UsualRate(fewest=most / 2, middle=most, most=most)
        is_out, _ = rates.close_window(number, 10_000 if number else most, usual)
        assert is_out == bool(number)
    # By itself, it would be none.
    assert not RateGuard().close_window(0, 10_000, usual)[0]


def test_fault_right_after_warm_up_is_detected_even_with_small_windows():
    stream = Stream(Season(day=1.0, bursts=0.0), 1)
    usual = replace(stream.at(0.5), rate=60 / WINDOW_S)
    guard = Guard(COLUMNS, replace(SETTINGS, warm_up_s=62 * WINDOW_S))
    number = 1
    while not guard.is_ready(number):
        assert not guard.close_window(number, stream.observe(usual, WINDOW_S))
        number += 1
    flipped = POISONS["labels flipped"](replace(usual, rate=400 / WINDOW_S))
    assert "label" in [
        alarm.figure for alarm in guard.close_window(number, stream.observe(flipped, WINDOW_S))
    ]


def served(seen, *, times=1.0):
    """Return a window whose served predictions are those at training time, with `times` the loss."""
    return replace(seen, served=seen.scores * [1, 1, 1, 1, 1, 1, times, times**2])


def test_bad_served_predictions_raise_an_alarm_that_discards_no_data():
    guard, stream = Guard(COLUMNS, SETTINGS), Stream(Season(day=1.0, bursts=0.0), 1)
    for number in range(1, 60):
        assert not guard.close_window(number, served(stream.observe(stream.at(0.5), WINDOW_S)))
    bad = served(stream.observe(stream.at(0.5), WINDOW_S), times=3.0)
    [alarm] = guard.close_window(60, bad)
    assert "served predictions" in str(alarm)
    assert not guard.is_tainted
    assert not guard.close_window(61, bad.without_served_stats())


def alarms_at_ratios(ratios, every=1, last=lambda moment: moment):
    """Return the alarms by position, if every `every`th window has traffic with the next calibration."""
    guard, stream = Guard(COLUMNS, SETTINGS), Stream(Season(click=0.15, overdispersion=1.0), 1)
    moments = [replace(stream.at(0.5), rate=5.0, predicted=ratio) for ratio in ratios]
    moments[-1] = last(moments[-1])
    alarms = {}
    for at, moment in enumerate(moments):
        seen = served(stream.observe(moment, WINDOW_S))
        for number in range(at * every, (at + 1) * every):
            # The example count is steady, but only one window has a sample.
            seen.sums[0] = 1_500 / every
            if raised := guard.close_window(number, seen):
                alarms[at] = {alarm.figure for alarm in raised}
            seen = stream.observe(moment, 0.0)
    return alarms


@pytest.mark.parametrize("young", [0.087, 4.0])
def test_a_model_that_becomes_calibrated_raises_no_alarm_but_a_relapse_does(young):
    ratios = [young] * 45 + [0.86] * 40 + [young]
    assert alarms_at_ratios(ratios) == {85: {"calibration", "served calibration"}}


def test_a_quiet_stream_checks_its_data_before_its_young_model():
    assert alarms_at_ratios([0.2, 0.2, 0.2, 4.0], every=20) == {}
    assert "label" in alarms_at_ratios([0.2] * 4, 20, POISONS["labels flipped"])[3]
    assert "calibration" in alarms_at_ratios([1.0] * 13 + [4.0], every=20)[13]


def test_a_baseline_without_the_served_metrics_is_restored():
    guard, stream = trained()
    state = guard.to_dict()
    history = state["history"]
    kept = ~np.isin(history["names"], OF_SERVED)
    history["names"] = np.array(history["names"])[kept].tolist()
    for part, names in (
        (history, ("largest", "units", "ages_s", "scatter", "noise")),
        (history["figures"], ("recent", "hours")),
    ):
        for name in names:
            part[name] = np.frombuffer(part[name], "<f4").reshape(-1, len(kept))[:, kept].tobytes()
    other = Guard(COLUMNS, SETTINGS)
    other.load(state)
    assert other.to_dict()["history"]["figures"] == guard.to_dict()["history"]["figures"]
    assert not other.close_window(60, served(stream.observe(stream.at(0.5), WINDOW_S)))
    assert other.close_window(61, stream.observe(POISONS["NaNs"](stream.at(0.5)), WINDOW_S))


def backfilled(volume=1.0, *, start=100, columns=COLUMNS):
    """Return a guard after a history that ends at window 100, a stream, and live traffic that is unlike it."""
    guard = Guard(columns, SETTINGS, until_us=round(100 * WINDOW_S * 1e6))
    stream = Stream(Season(day=1.0, bursts=0.0), 1)
    past = stream.at(0.5)
    for number in range(1, 100):
        assert not guard.close_window(number, stream.observe(past, WINDOW_S))
    for number in range(100, start):  # only trial requests
        assert not guard.close_window(number, stream.observe(past, 0.1))
    values = past.values.copy()
    values[2, :-1] = values[2, -2::-1]
    unseen = past.unseen + np.array([0.4, 0, 0, 0])
    live = replace(past, rate=volume * past.rate, click=0.25, values=values, unseen=unseen)
    return guard, stream, live


@pytest.mark.parametrize(("volume", "start"), [(1 / 20, 100), (50.0, 100), (50.0, 130)])
def test_live_traffic_that_differs_from_the_history_raises_no_alarm(volume, start):
    guard, stream, live = backfilled(volume, start=start)
    for number in range(start, start + 40):
        seen = stream.observe(live, WINDOW_S / (15 if number == start else 1))
        assert guard.check_window(number, seen, 0.9) == guard.close_window(number, seen) == ()
        if number in (start, start + 2):  # the job restarts
            saved, guard = encode_guard(guard), Guard(COLUMNS, SETTINGS, 100 * 300_000_000)
            restore_guard(guard, saved)
    assert guard.close_window(start + 40, stream.observe(replace(live, click=0.6), WINDOW_S))


@pytest.mark.parametrize(
    ("poison", "windows"),
    [(poison, 0) for poison in ("labels flipped", "NaNs", "no clicks")]
    + [(poison, 3) for poison in POISONS],
)
def test_fault_right_after_a_backfill_raises_an_alarm_until_it_ends(poison, windows):
    guard, stream, live = backfilled(2.0)
    bad = POISONS[poison](live)
    moments = [live] * windows + [bad] * 3 + [live] * 2
    alarms = [
        bool(guard.close_window(number, stream.observe(moment, WINDOW_S)))
        for number, moment in enumerate(moments, start=100)
    ]
    assert alarms == [moment is bad for moment in moments]


@pytest.mark.parametrize(
    ("clicks", "is_alarm"), [([0.3], False), ([0.52], True), ([0.1, 0.1, 0.35], True)]
)
def test_only_the_step_from_the_history_may_change_the_positive_rate(clicks, is_alarm):
    guard, stream, live = backfilled()
    for number, click in enumerate(clicks, start=100):
        alarms = guard.close_window(number, stream.observe(replace(live, click=click), WINDOW_S))
    assert [alarm.figure for alarm in alarms] == ["label"] * is_alarm


@pytest.mark.parametrize(("counted", "windows"), [(2, 20), (2, 45), (1, 20)])
def test_statistics_warm_up_again_after_a_backfill(counted, windows):
    guard, stream, live = backfilled(columns=replace(COLUMNS, counted=counted))
    for number in range(100, 100 + windows):
        assert not guard.close_window(number, stream.observe(live, WINDOW_S))
    shifted = stream.observe(POISONS["a column shifted"](live), WINDOW_S)  # the last but one
    assert bool(guard.close_window(100 + windows, shifted)) == ((counted, windows) != (2, 20))
