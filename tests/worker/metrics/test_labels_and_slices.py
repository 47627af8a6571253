"""The recent metrics of labels and slices, and the AUC within each user, against plain references."""

from collections import Counter
from dataclasses import replace

import msgpack
import numpy as np
import pyarrow as pa
import pytest

from trilith.model.fids import MISSING_IDENTITY, text_identities
from trilith.worker.kernels.cells import merge_cells
from trilith.worker.metrics.groups import OTHER, encode_group_keys
from trilith.worker.metrics.heads import new_metrics, read_metrics
from trilith.worker.metrics.label_metrics import format_period, printable_value
from trilith.worker.metrics.label_report import compare_labels, report_labels
from trilith.worker.metrics.scored_examples import ScoredExamples
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.metrics.sums import clipped_logits
from trilith.worker.metrics.user_auc import LEAST_CAPACITY, UserSample

SECOND = 1_000_000
NOW = 10**9 * SECOND
SPEC = MetricsSpec(window_s=10, group_by=("g",), user="user", user_column="uid", frozen_s=None)


def examples(n, seconds, seed=0, users=40):
    """Return the arguments of update() for examples at random times within these seconds."""
    random = np.random.default_rng(seed)
    probabilities = random.uniform(0.02, 0.98, n).astype(np.float32)
    return {
        "probabilities": probabilities,
        "labels": (random.random(n) < probabilities).astype(np.float32),
        "event_ts_us": random.integers(seconds[0] * SECOND, seconds[1] * SECOND, n),
        "groups": {"g": random.choice(["a", "b", "c"], n, p=[0.6, 0.35, 0.05])},
        "users": random.integers(users, size=n).astype(np.uint64),
    }


def select(arguments, rows):
    selected = {name: values[rows] for name, values in arguments.items() if name != "groups"}
    return selected | {"groups": {"g": arguments["groups"]["g"][rows]}}


def metrics_of(*batches, spec=SPEC):
    metrics = new_metrics(spec)
    for batch in batches:
        metrics.update(**batch)
    return metrics


def saved(metrics):
    return read_metrics(msgpack.unpackb(msgpack.packb(metrics.to_dict())))


def plain_auc(scores, labels, weights):
    positive = labels == 1
    wins = np.sign(scores[positive, None] - scores[~positive]) / 2 + 0.5
    return np.average(wins, weights=np.outer(weights[positive], weights[~positive]))


def plain_user_auc(scores, labels, users, weights):
    order = np.argsort(users)
    by_user = np.split(order, np.flatnonzero(np.diff(users[order])) + 1)
    mixed = [rows for rows in by_user if 0 < labels[rows].sum() < len(rows)]
    aucs = [plain_auc(scores[rows], labels[rows], weights[rows]) for rows in mixed]
    return np.average(aucs, weights=[weights[rows].sum() for rows in mixed])


def test_late_examples_count_in_their_period_with_any_number_of_workers():
    stream = examples(3_000, (0, 70))
    alone = metrics_of(stream)
    merged = new_metrics(SPEC)
    # The last worker lags, so it has windows that the others have dropped.
    is_lagging = stream["event_ts_us"] < 45 * SECOND
    for rows in (
        ~is_lagging,
        is_lagging & (stream["users"] < 9),
        is_lagging & (stream["users"] > 8),
    ):
        merged.merge(saved(metrics_of(select(stream, rows))))

    (label,) = report_labels(saved(merged), NOW)
    (expected,) = report_labels(alone, NOW)
    assert replace(label, window=None) == replace(expected, window=None)
    assert (label.earlier.begin_us, label.recent.begin_us) == (30 * SECOND, 50 * SECOND)
    assert label.recent.end_us == stream["event_ts_us"].max() + 1
    assert label.recent.examples == (stream["event_ts_us"] >= 50 * SECOND).sum()
    assert [entry.value for entry in label.slices] == ["a", "b", "c"]
    assert sum(entry.earlier.examples for entry in label.slices) == label.earlier.examples


def test_the_recent_period_leaves_out_an_old_history_and_survives_a_future_date():
    history = examples(1, (0, 10))
    live = examples(400, (5_000, 5_005))
    (label,) = report_labels(metrics_of(history, live), 5_005 * SECOND)
    assert (label.window.examples, label.earlier.examples, label.recent.examples) == (1, 1, 400)
    assert format_period(label.recent) == "1970-01-01 01:23:20 to 01:23:24 UTC"

    future = examples(1, (9_000, 9_001))
    (label,) = report_labels(metrics_of(history, future, live), 5_005 * SECOND)
    assert label.recent.examples == 401


def test_without_windows_the_slices_cover_the_whole_run():
    metrics = metrics_of(examples(500, (0, 900)), spec=replace(SPEC, window_s=None))
    (label,) = report_labels(metrics, NOW)
    assert (label.recent.examples, label.earlier) == (500, None)
    assert format_period(label.slices[0].recent) == "the whole run"


def test_a_label_that_has_stopped_arriving_has_no_recent_metrics():
    spec = replace(SPEC, label="click", heads=(("click", False), ("dwell", True)))
    stream = examples(600, (0, 40))
    dwell = np.where(stream["event_ts_us"] < 20 * SECOND, np.float32(3), np.float32("nan"))
    stream["labels"] = np.stack([stream["labels"], dwell], 1)
    stream["probabilities"] = np.stack([stream["probabilities"], np.ones(600, np.float32)], 1)

    click, dwell = report_labels(saved(metrics_of(stream, spec=spec)), NOW)
    assert (click.label, click.recent.begin_us) == ("click", 20 * SECOND)
    assert (dwell.label, dwell.recent, dwell.slices) == ("dwell", None, ())
    assert (dwell.earlier.rmse, dwell.earlier.user_auc) == (2.0, None)


@pytest.mark.parametrize("batch_size", [7, 500])
def test_a_slice_of_five_percent_is_found_after_many_other_values(batch_size):
    # Large values fill the table, and then the slice starts among values that each occur once.
    earlier = [f"old{n % 100}" for n in range(3_000)]
    later = ["five" if n % 10 == 0 else f"rare{n}" for n in range(3_000)]
    stream = examples(6_000, (0, 10)) | {"groups": {"g": np.array(earlier + later)}}
    workers = [new_metrics(SPEC), new_metrics(SPEC)]
    for start in range(3_000, 6_000, batch_size):
        metrics = workers[start // 1_500 % 2]
        if start == 3_000:
            metrics.update(**select(stream, slice(3_000)))
        metrics.update(**select(stream, slice(start, start + batch_size)))
        metrics.recent.numbers()  # this empties the buffer
    merged = saved(workers[0])
    merged.merge(saved(workers[1]))

    (label,) = report_labels(merged, NOW)
    for counts in (
        {entry.value: entry.recent.examples for entry in label.slices},
        {value: summary.examples for value, summary in merged.groups("g").items()},
    ):
        assert 300 - 6_000 / 51 <= counts["five"] <= 300
        assert (len(counts), sum(counts.values())) == (51, 6_000)


def test_the_state_is_bounded_whatever_the_values_are():
    metrics = new_metrics(SPEC)
    for step in range(16):
        stream = examples(5_000, (5 * step, 5 * step + 5), seed=step, users=10**9)
        values = pa.array([f"{'x' * 300}{step}-{n}" for n in range(5_000)])
        metrics.update(**stream | {"groups": {"g": values}})

    # The samples of users take 12 bytes for each of at most 131,072 cells.
    assert len(msgpack.packb(metrics.to_dict())) < 12 * 131_072 + 300_000
    (label,) = report_labels(metrics, NOW)
    assert len(label.slices) == 51
    assert max(len(entry.value) for entry in label.slices) <= 100


def test_a_value_that_is_spelled_like_the_rest_is_counted_once():
    stream = examples(3, (0, 1)) | {"groups": {"g": pa.array([OTHER, "(none)", None])}}
    counts = {value: summary.examples for value, summary in metrics_of(stream).groups("g").items()}
    assert counts == {"(none)": 2, OTHER: 1}


def test_printable_values_have_no_control_characters_and_stay_distinct():
    values = ["\x1b[2J", "\\x1b[2J", "a\nb", "a\\nb", "\u202e", "é 中"]
    printed = [*map(printable_value, values)]
    assert len({*printed}) == len(values)
    assert all(map(str.isprintable, printed))
    assert printed[-1] == "é 中"


@pytest.mark.parametrize("name", ["ada-lovelace", "ada-lovelace" * 20])
def test_a_deleted_id_leaves_the_slices_and_the_sample_of_users(name):
    stream = examples(900, (0, 30))
    is_deleted = stream["groups"]["g"] == "b"
    identity = text_identities([name]).view(np.uint64)
    stream["groups"]["g"] = np.where(is_deleted, name, stream["groups"]["g"])
    stream["users"][is_deleted] = identity | np.uint64(7 << 48)  # a feature ID has a slot too
    metrics = metrics_of(stream)
    groups = {"g": encode_group_keys(stream["groups"]["g"])}
    scores = stream["probabilities"]
    metrics.record_served(
        scores, scores, stream["labels"], stream["event_ts_us"], None, None, groups, stream["users"]
    )

    metrics = saved(metrics)
    assert metrics.forget({"g": identity, "uid": identity})
    assert b"ada-lovelace" not in msgpack.packb(metrics.to_dict())
    assert not metrics.forget({"g": identity, "uid": identity})
    (label,) = report_labels(metrics, NOW)
    (without,) = report_labels(metrics_of(select(stream, ~is_deleted)), NOW)
    assert [entry.value for entry in label.slices] == ["a", "c", OTHER]
    assert label.recent.user_auc == without.recent.user_auc
    assert label.total.user_auc == without.total.user_auc


def test_the_user_auc_is_weighted_and_leaves_out_examples_without_a_user():
    stream = examples(2_000, (0, 20))
    stream["users"][:500] = MISSING_IDENTITY
    weights = np.random.default_rng(1).choice(np.float32([0.5, 1, 4]), 2_000)
    known = select(stream, slice(500, None))
    expected = plain_user_auc(
        known["probabilities"], known["labels"], known["users"], weights[500:]
    )

    result = metrics_of(stream | {"weights": weights}).user_auc()
    assert result.users == 40
    assert abs(result.auc - expected) <= result.error < 0.001


@pytest.mark.parametrize(("old", "new"), [(0, 0), (0, 30), (30, 0), (30, 50)])
def test_merged_cells_equal_a_counter(old, new):
    random = np.random.default_rng(old + new)
    # The keys lie on both sides of 2^63.
    keys, new_keys = (
        np.sort(random.integers(2**63 - 20, 2**63 + 20, n, np.uint64)) for n in (old, new)
    )
    weights, new_weights = (random.integers(1, 9, n) for n in (old, new))
    expected = Counter()
    for key, weight in zip([*keys, *new_keys], [*weights, *new_weights], strict=True):
        expected[key] += weight

    out_keys, out_weights = np.empty(old + new, np.uint64), np.empty(old + new, np.int64)
    count = merge_cells(keys, weights, new_keys, new_weights, out_keys, out_weights)
    assert [*zip(out_keys[:count], out_weights[:count], strict=True)] == sorted(expected.items())


def test_a_full_sample_ignores_order_and_is_within_its_error():
    stream = examples(60_000, (0, 1), users=3_000)
    logits = clipped_logits(stream["probabilities"])
    scored = ScoredExamples(
        logits, stream["labels"] == 1, stream["event_ts_us"], None, {}, stream["users"]
    )
    whole = UserSample(LEAST_CAPACITY)
    whole.add(scored)
    merged = UserSample(LEAST_CAPACITY)
    for part in range(3):
        sample = UserSample(LEAST_CAPACITY)
        for rows in np.array_split(np.arange(part, 60_000, 3)[::-1], 7):
            sample.add(scored.select(np.isin(np.arange(60_000), rows)))
        merged.merge(sample)
    assert merged.to_dict() == whole.to_dict()

    result = whole.summary()
    expected = plain_user_auc(logits, stream["labels"], stream["users"], np.ones(60_000))
    assert 700 < result.users < 900
    assert abs(result.auc - expected) <= result.error < 0.01


def test_models_are_compared_on_common_windows_by_their_predictions_at_training():
    stream = examples(2_000, (0, 40))
    scores = stream["probabilities"]
    live = metrics_of(stream | {"probabilities": 1 - scores})
    groups = {"g": encode_group_keys(stream["groups"]["g"])}
    live.record_served(
        1 - scores,
        scores,
        stream["labels"],
        stream["event_ts_us"],
        None,
        None,
        groups,
        stream["users"],
    )
    times_us = stream["event_ts_us"]
    lagging = metrics_of(select(stream, (times_us > 5 * SECOND) & (times_us < 35 * SECOND)))
    models = {"live": live, "copy": lagging, "stranger": metrics_of(examples(9, (0, 40)))}

    reports = compare_labels(models, live)
    assert reports["live"] == reports["copy"]
    assert reports["stranger"] == []
    (label,) = reports["copy"]
    assert label.recent.examples == ((times_us >= 10 * SECOND) & (times_us < 30 * SECOND)).sum()
    assert len(label.slices) == 3


def test_a_state_without_recent_windows_or_with_other_columns_keeps_its_totals():
    state = metrics_of(examples(100, (0, 20))).to_dict()
    regrouped = new_metrics(replace(SPEC, group_by=("h",)))
    regrouped.restore(state)

    for name in ("recent", "recent_at_training", "users"):
        del state[name]
    for name in ("user", "user_column", "label"):
        del state["spec"][name]
    released = new_metrics(SPEC)
    assert released.restore(state) == ["the AUC within each user (user is now user)"]

    for metrics in (regrouped, released):
        (label,) = report_labels(metrics, NOW)
        assert (label.total.examples, label.recent) == (100, None)
