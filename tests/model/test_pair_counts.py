"""Pair counts equal a plain count of earlier labels, and their table stays bounded."""

import math
from collections import defaultdict

import numpy as np
import pytest

from trilith.model.batch import Batch, FidColumn
from trilith.model.features.enricher import Enrichment, Examples
from trilith.model.features.pair_counts import Buckets, Ids, PairCounts
from trilith.ps.state.label_counts import PAIRS, LabelCounts
from trilith.ps.state.tables import add_label_counts, state_table_spec
from trilith.ps.table import Table
from trilith.ps.table.budget import MemoryBudget

USER, BAND, PRICE = Ids("user", 1), Buckets("price", 0, 0, (0.0, 2.0)), Buckets("price", 0, 15)
COUNTS = PairCounts(((USER,), (PRICE,), (BAND, USER)), {"click": 0, "buy": 2}, 1, 1_000)


def plain_inputs(users, prices, labels, weights, slate_size):
    bands = [None if x != x else int(x >= 0) + int(x >= 2) for x in prices]
    keys = [((), u, str(x + 0), (b, u)) for u, x, b in zip(users, prices, bands, strict=True)]
    for at, own in enumerate(keys):
        before, sums = at - at % slate_size, defaultdict(lambda: np.zeros(2))
        for n in np.flatnonzero(~np.isnan(labels[:before])):
            for key in keys[n]:
                sums[key][int(labels[n])] += weights[n]
        unit = sums[()].sum() / before if sums[()].any() else 1
        rate = (sums[()][1] / unit + 0.5) / (sums[()].sum() / unit + 1)
        for no, yes in (sums[key] / unit for key in own[1:]):
            yield math.log1p(yes / rate) - math.log1p(no / (1 - rate)), yes > 0, no > 0


@pytest.mark.parametrize(("slate_size", "unit"), [(1, 1.0), (4, 1e-6), (4, 1e6)])
def test_inputs_come_from_the_weighted_labels_of_earlier_slates(slate_size, unit):
    rng, n = np.random.default_rng(1), 120
    users = rng.integers(9, size=n).astype(np.uint64)
    dense = np.full((n, 1 + len(COUNTS.features)), np.nan, np.float32)
    dense[:, 0] = rng.choice([np.nan, -3, -0.0, 0, 2, 100, 101], n)
    labels = (rng.random((n, 3)) < 0.3).astype(np.float32)
    labels[::5, 2] = np.nan
    weights = (unit * rng.integers(1, 4, n)).astype(np.float32)
    batch = Batch(n, {"user": FidColumn(users)}, dense, np.zeros(n, int), labels, weights=weights)
    table, found = Table(COUNTS.table_spec({1: None}, 1)), []
    for at in range(0, n, 40):
        part = batch.slice(slice(at, at + 40), ())
        examples = Examples.for_training(part, np.arange(40) // slate_size)
        [(_, new)] = Enrichment([COUNTS]).run(examples, lambda x: {PAIRS: table.pull(x[PAIRS])})
        add_label_counts(table, new.fids, new.updates, 0)
        found.append(COUNTS.dense_input_slice(examples.dense))
    per_label = [
        plain_inputs(users, dense[:, 0], labels[:, at], weights, slate_size) for at in (0, 2)
    ]
    expected = np.hstack([np.reshape([*values], (n, -1)) for values in per_label])
    np.testing.assert_allclose(np.concatenate(found), expected, atol=1e-4)


def table_of(max_rows):
    return Table(state_table_spec(PAIRS, 3, LabelCounts(max_rows), {0: None}))


def test_the_rate_of_a_frequent_key_follows_a_change_at_any_age():
    table, fids, plain = table_of(10), np.ones(1, np.uint64), np.zeros((1, 3), np.float32)
    for positives in [100] * 500 + [500] * 15:
        update = np.array([[1_000, 1_000, positives]], np.float32)
        add_label_counts(table, fids, update, 0)
        plain = table.spec.rule.merge(plain, update)
    np.testing.assert_allclose(table.pull(fids), plain, rtol=1e-4)
    assert plain[0, 2] / plain[0, 1] == pytest.approx(0.5, abs=0.01)


def test_a_full_table_evicts_old_rows_and_shrinks_to_a_lower_limit():
    def fill(table, seconds):
        budget = MemoryBudget([table], limit_bytes=None, evicts=False)
        for now_s in seconds:
            fids = np.array([1, *range(20 * now_s, 20 * now_s + 20)], np.uint64)
            budget.before_push()
            add_label_counts(table, fids, np.ones((21, 3), np.float32), now_s)
            budget.after_push()

    fill(large := table_of(500), range(1, 51))
    (small := table_of(200)).apply(large.seal())
    assert len(large) == len(small) == 500
    fill(small, range(51, 101))
    assert len(small) == 200
    assert small.pull(np.array([1, 20, 2_000], np.uint64))[:, 0].tolist() == [100, 0, 1]


def test_one_update_equals_single_updates_while_rows_are_created_and_expired():
    rng, ones = np.random.default_rng(0), np.ones((300, 3), np.float32)
    full = table_of(100)
    add_label_counts(full, np.arange(100, dtype=np.uint64), ones[:100], 0)
    spec = state_table_spec(PAIRS, 3, LabelCounts(40), {0: 5})
    for _ in range(10):
        batched, single = Table(spec), Table(spec)
        batched.apply(full.export())
        single.apply(full.export())
        for now_s in (1, 10):
            fids = rng.integers(120, size=300, dtype=np.uint64)
            known = batched.contains(np.unique(fids)).sum()
            add_label_counts(batched, fids, ones, now_s)
            for fid in fids[:, None]:
                add_label_counts(single, fid, ones[:1], now_s)
            assert batched.counter() == single.counter()
            np.testing.assert_array_equal(batched.pull(fids), single.pull(fids))
        assert batched.counter().rows_expired == known
