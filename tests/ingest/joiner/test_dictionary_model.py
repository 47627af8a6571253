"""The joiner agrees with a dictionary under any lateness, duplicates, restarts and table size."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from tests.ingest.joiner.test_parking import shrink
from tests.ingest.joiner.test_reports import candidates, output_rows, record, report, step
from tests.more import extra_cases
from trilith.ingest.joiner import reloading, segments, store
from trilith.ingest.joiner.balance import UNACCOUNTED, join_balances
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.process import restore_joiner, with_label_settings
from trilith.ingest.joiner.records import AFTER_ALL, BEFORE_ALL
from trilith.ingest.joiner.spec import PLANNED, JoinSpec, LabelSpec
from trilith.ingest.joiner.store import JoinState, JoinStore, PendingChanges

LABELS = (LabelSpec("click", "click", 60), LabelSpec("buy", "buy", 200))
SPECS = [
    JoinSpec(LABELS, remember_us=80),
    JoinSpec(LABELS, "drop", 30, remember_us=80),
    JoinSpec(LABELS, "two_windows", 30, remember_us=80),
    JoinSpec(LABELS, "fake_negatives", remember_us=80),
]
SEEDS = [*range(8), *extra_cases((n,) for n in range(8, 400))]


class Durable:
    """A joiner that commits as JoinerProcess does, without its threads."""

    def __init__(self, folder, spec):
        self.folder, self.store = folder, JoinStore(folder)
        self.restart(spec)

    def restart(self, spec):
        self.close()
        self.store = JoinStore(self.folder)
        state = self.store.state() or JoinState()
        self.joiner = restore_joiner(spec, state, self.store, 0, 1)
        self.first_open = self.joiner.segments.newest
        self.eras = with_label_settings(state, spec, self.first_open).eras

    def step(self, rows, watermark_us):
        joiner, changes = self.joiner, PendingChanges()
        changes.add(joined := step(joiner, rows, watermark_us))
        eras = (*self.eras[:-1], replace(self.eras[-1], watermark_us=joiner.watermark_us))
        state = JoinState(watermark_us=joiner.watermark_us, counts=joiner.counts, eras=eras)
        full, newest = [*joiner.segments.full_segments(self.first_open)], joiner.segments.newest
        self.store.commit(
            state, changes, None, newest=newest, full=full, oldest_us=joiner.dedup_horizon_us
        )
        self.first_open = newest
        joiner.evict_columns(0)
        return joined

    def close(self):
        self.store.close()


class Dictionary:
    """The join rules, on dictionaries that never forget anything."""

    def __init__(self, spec):
        self.spec, self.watermark_us, self.counts = spec, BEFORE_ALL, Counter()
        self.shown_us, self.actions, self.labeled, self.ended = {}, defaultdict(list), {}, set()

    def step(self, rows, watermark_us):
        """Return the (request, item, what) that are written: an example, or a label that is 1."""
        spec, found = self.spec, []
        for row in rows:
            key, at_us = (row["request_id"], row["item"]), row["event_ts_us"]
            if "action" in row:
                self.actions[key].append((row["action"], at_us))
            elif at_us + spec.close_delay_us + spec.remember_us <= self.watermark_us:
                self.counts["too_late"] += 1
            elif key in self.shown_us:
                self.counts["duplicates"] += 1
            else:
                self.shown_us[key] = at_us
        self.watermark_us = watermark_us
        for key in self.shown_us.keys() - self.ended:
            found += [(*key, what) for what in self.due(key, watermark_us - self.shown_us[key])]
        return found

    def due(self, key, age_us):
        spec, found = self.spec, []
        is_used = all(action != "unused" for action, _ in self.actions[key])
        if key not in self.labeled and (
            spec.write_delay_us is None or age_us >= spec.write_delay_us
        ):
            self.counts["examples" if is_used else "discarded"] += 1
            self.labeled[key] = (
                set()
                if spec.write_delay_us is None
                else self.positive_labels(key, spec.write_delay_us)
            )
            found += ["example", *self.labeled[key]]
        if age_us >= spec.close_delay_us:
            self.ended.add(key)
        if spec.emits_corrections and (spec.write_delay_us is None or key in self.ended):
            found += self.positive_labels(key, spec.close_delay_us) - self.labeled[key]
            self.labeled[key].update(found)
        return found if is_used else []

    def positive_labels(self, key, within_us):
        return {
            label.name
            for label in self.spec.labels
            for action, at_us in self.actions[key]
            if action == label.action
            and at_us - self.shown_us[key] <= min(label.window_us, within_us)
        }


def assert_balanced(counts):
    # Only JoinerProcess counts the examples' outcomes, and these are all 0 here.
    assert not [str(one) for one in join_balances(counts) if UNACCOUNTED in one.outcomes]


def outcomes(joined):
    rows = output_rows(joined, "request_id", "item", "corrects", "click", "buy")
    return [
        (request, item, what)
        for request, item, corrects, click, buy in rows
        for what, is_so in (("example", not corrects), ("click", click), ("buy", buy))
        if is_so
    ]


def traffic(rng, *, reuses_keys=False):
    """Return steps of records and watermarks. A third of the records are late, some by more than all windows."""
    sent = []
    for number in range(120):
        name, at_us = f"r{number % 40 if reuses_keys else number}", 5 * number
        sent += [record(name, at_us, item=item) for item in range(2)]
        for action in rng.choice(["click", "buy", "unused"], rng.integers(4), p=[0.6, 0.3, 0.1]):
            delay_us, item = int(rng.exponential(50)), int(rng.integers(3))
            sent.append(record(name, at_us + delay_us, item=item, action=str(action)))
    steps = [([], 40 * number) for number in range(26)]
    for row in sent:
        for _ in range(rng.geometric(0.7)):
            late_us = rng.integers(400) if rng.random() < 1 / 3 else 0
            steps[min((row["event_ts_us"] + late_us) // 40, 25)][0].append(row)
    return steps


@pytest.fixture
def rng(seed, monkeypatch):
    """Return the seed's generator, after drawing sizes at which little data is parked, deleted and reloaded."""
    rng = np.random.default_rng(seed)
    shrink(monkeypatch, int(rng.choice([16, 64, 1_000])))
    monkeypatch.setattr(segments, "SEGMENT_ROWS", int(rng.choice([1, 30, 200])))
    monkeypatch.setattr(reloading, "ROWS_PER_STEP", int(rng.choice([1, 1, 1_000])))
    monkeypatch.setattr(store, "_TIDY_EVERY", 2)
    return rng


@pytest.mark.parametrize("seed", SEEDS)
def test_each_step_matches_a_dictionary_reference_model(tmp_path, rng, seed):
    spec, restarts = SPECS[seed % 4], 0.3 * (seed // 4 % 2)
    model, steps = Dictionary(spec), traffic(rng)
    # Some seeds draw no impression that is too late, so the last step adds one.
    steps.append(([record("too late", -1_000, item=0)], steps[-1][1]))
    with closing(Durable(tmp_path, spec)) as durable:
        while durable.joiner.watermark_us < AFTER_ALL:
            rows, watermark_us = steps.pop(0) if steps else ([], AFTER_ALL)
            if rng.random() < restarts:
                durable.restart(spec)
            found, joiner = outcomes(durable.step(rows, watermark_us)), durable.joiner
            # Only a reload may hold back the watermark.
            assert joiner.watermark_us <= watermark_us
            assert joiner.watermark_us >= watermark_us - 1 or joiner.is_reloading
            assert Counter(found) == Counter(model.step(rows, joiner.watermark_us))
            for name in ("examples", "duplicates", "too_late", "discarded"):
                assert getattr(joiner.counts, name) == model.counts[name], name
            assert joiner.waiting == joiner.counts.waiting_count
            assert_balanced(joiner.counts)
    assert joiner.waiting == joiner.counts.actions_waiting == 0
    assert model.counts["too_late"] > 0 < model.counts["duplicates"]


@pytest.mark.parametrize("seed", SEEDS)
def test_new_settings_and_reused_keys_lose_and_duplicate_no_impression(tmp_path, rng, seed):
    steps, found = traffic(rng, reuses_keys=seed % 2 == 1), []
    with closing(Durable(tmp_path, SPECS[seed % 4])) as durable:
        while durable.joiner.watermark_us < AFTER_ALL:
            if rng.random() < 0.3:
                remember_us = int(rng.choice([10, 80, 500]))
                durable.restart(replace(SPECS[rng.integers(4)], remember_us=remember_us))
            joined = durable.step(*(steps.pop(0) if steps else ([], AFTER_ALL)))
            found += output_rows(joined, "corrects", "request_id", "item", "event_ts_us")
            assert durable.joiner.waiting == durable.joiner.counts.waiting_count
            assert_balanced(durable.joiner.counts)
    first = [row[1:] for row in found if not row[0]]
    assert len(first) == len({*first}) == durable.joiner.counts.examples
    assert durable.joiner.waiting == durable.joiner.counts.actions_waiting == 0


@pytest.mark.parametrize("seed", SEEDS[3:4] + SEEDS[8:24])
def test_restarts_do_not_change_count_only_records_or_shown_item_examples(tmp_path, rng, seed):
    spec = replace(SPECS[seed % 4], tallied=frozenset({"request_id", "item"}))
    steady, steps = Joiner(spec), traffic(rng)
    for rows, _ in steps:
        for row in [row for row in rows if "action" not in row and row["request_id"][-1] < "3"]:
            rows[rows.index(row)] = row | {PLANNED: row["item"]}
            rows.append(report(row["request_id"], [0, 1]) | {"event_ts_us": row["event_ts_us"]})
    columns, kinds = ("tally", "request_id", "item", "corrects", "click", "buy"), set()
    with closing(Durable(tmp_path, spec)) as durable:
        while steady.watermark_us < AFTER_ALL:
            rows, watermark_us = steps.pop(0) if steps else ([], AFTER_ALL)
            if rng.random() < 0.3:
                durable.restart(spec)
            found = output_rows(durable.step(rows, watermark_us), *columns)
            expected = step(steady, rows, min(durable.joiner.watermark_us + 1, AFTER_ALL))
            assert Counter(found) == Counter(output_rows(expected, *columns))
            kinds.update(row[0] for row in found)
    assert kinds == {"not", "shown", "acted"}
    assert steady.counts.candidates > 0


def test_a_restart_joins_new_records_before_it_has_reloaded_the_old(tmp_path, monkeypatch):
    monkeypatch.setattr(segments, "SEGMENT_ROWS", 1)
    monkeypatch.setattr(reloading, "ROWS_PER_STEP", 1)
    spec = replace(SPECS[3], remember_us=3)
    with closing(Durable(tmp_path, spec)) as durable:
        for number in range(10):
            clicks = [record("r1", number, item=0, action="click")] * (number == 9)
            durable.step([record(f"r{number}", number, item=0), *clicks], number)
        durable.restart(spec)
        rows = [record("new", 20, item=0), record("r3", 3, item=0)]
        joined = durable.step([*rows, record("r2", 20, item=0, action="buy")], 20)
        assert outcomes(joined) == [("new", 0, "example"), ("r2", 0, "buy")]
        assert durable.joiner.is_reloading
        for _ in range(8):
            assert not outcomes(durable.step([], 20))
        assert durable.joiner.is_reloading
        durable.step([], 30)
    counts = durable.joiner.counts
    assert not durable.joiner.is_reloading
    assert (counts.duplicates, counts.actions_alone) == (1, 0)


def test_an_action_without_an_impression_is_counted_once_and_still_labels_it(tmp_path):
    click = record("a", 5, item=0, action="click")
    with closing(Durable(tmp_path, SPECS[0])) as durable:
        for rows, watermark_us, alone in ([click], 85, 0), ([], 86, 1), ([click], 285, 2):
            durable.step(rows, watermark_us)
            assert durable.joiner.counts.actions_alone == alone
            durable.restart(SPECS[0])
        joined = durable.step([record("a", 5, item=0)], 285)
    assert outcomes(joined) == [("a", 0, "example"), ("a", 0, "click")]


@pytest.mark.parametrize("restarts", [False, True])
def test_shorter_window_writes_overdue_examples_in_bounded_steps(tmp_path, monkeypatch, restarts):
    monkeypatch.setattr(segments, "SEGMENT_ROWS", 20)
    monkeypatch.setattr(reloading, "ROWS_PER_STEP", 20)
    long, short = (JoinSpec((LabelSpec("click", "click", us),)) for us in (10_000, 10))
    with closing(Durable(tmp_path, long)) as durable:
        for begin in range(0, 200, 20):
            durable.step([record(f"r{n}", n) for n in range(begin, begin + 20)], begin)
        durable.step([record("r150", 155, action="click")], 5_000)
        durable.restart(short)
        steps = []
        while durable.joiner.waiting:
            steps.append(output_rows(durable.step([], 5_000), "request_id", "click"))
            if restarts:
                durable.restart(short)
    assert [row for rows in steps for row in rows] == [(f"r{n}", n == 150) for n in range(200)]
    assert max(map(len, steps)) <= 40


def test_old_join_settings_stop_applying_once_their_segments_are_deleted(tmp_path):
    with closing(Durable(tmp_path, SPECS[3])) as durable:
        durable.step([record("a", 5, item=0)], 1_000)
        for rows in [], [record("b", 1_000, item=0)]:
            durable.restart(SPECS[0])
            durable.step(rows, 1_000)
        durable.restart(SPECS[0])
        assert outcomes(durable.step([], AFTER_ALL)) == [("b", 0, "example")]


@pytest.mark.parametrize("is_from_release", [False, True])
def test_longer_deduplication_window_rejects_times_whose_keys_were_deleted(
    tmp_path, monkeypatch, is_from_release
):
    monkeypatch.setattr(segments, "SEGMENT_ROWS", 1)
    monkeypatch.setattr(store, "_TIDY_EVERY", 2)
    with closing(Durable(tmp_path, SPECS[3])) as durable:
        for name, at_us in ("a", 5), ("b", 900), ("c", 1_001):
            assert outcomes(durable.step([record(name, at_us, item=0)], at_us))
        if is_from_release:
            durable.store._database.write(lambda transaction: transaction.delete(b"f"))
        durable.restart(SPECS[3])
        durable.step([], 1_001)
        new_us = 720 if is_from_release else 6
        rows = [record("a", 5, item=0), record("b", 900, item=0), record("new", new_us, item=0)]
        for expected in [("new", 0, "example")], []:
            durable.restart(replace(SPECS[3], remember_us=5_000))
            assert outcomes(durable.step(rows, 1_001)) == expected
    assert (durable.joiner.counts.too_late, durable.joiner.counts.duplicates) == (2, 3)


def test_late_impression_accepted_under_earlier_longer_windows_is_kept(tmp_path):
    with closing(Durable(tmp_path, SPECS[1])) as durable:
        durable.step([], 1_000)
        durable.restart(SPECS[0])
        durable.joiner._ended_before_us = BEFORE_ALL  # releases applied only the current windows
        durable.step([record("a", 850, item=0)], 1_000)
        durable.restart(SPECS[0])
        durable.step([], 1_000)
        durable.restart(SPECS[0])
        assert outcomes(durable.step([], AFTER_ALL)) == [("a", 0, "example")]


def test_action_after_its_example_is_written_is_late_if_the_label_records_delay():
    joiner = Joiner(replace(SPECS[2], labels=(LabelSpec("click", "click", 60, delay=True),)))
    step(joiner, [record("a", 5)], 40)
    assert step(joiner, [record("a", 35, action="click")], AFTER_ALL).examples is None
    assert joiner.counts.actions_late == 1


def test_shown_items_report_is_kept_while_its_candidates_can_still_arrive(monkeypatch):
    shrink(monkeypatch, 16)
    minute_us = 60_000_000
    joiner = Joiner(JoinSpec((LabelSpec("click", "click", 100 * minute_us),)))
    step(joiner, [report("a", [3])], minute_us)
    step(joiner, [], 90 * minute_us)
    step(joiner, candidates("b", 90 * minute_us) * 10)  # the table drops its finished entries
    assert output_rows(step(joiner, candidates("a"), AFTER_ALL), "request_id", "item") == [("a", 3)]
