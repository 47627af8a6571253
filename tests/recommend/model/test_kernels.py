"""A recommender's kernels against plain references."""

import math
from collections import defaultdict

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.ps.merge_rules import as_uint32
from trilith.recommend.model import tables
from trilith.recommend.model.candidates import CandidatePool
from trilith.recommend.model.kernels.inputs import write_popularity
from trilith.recommend.model.kernels.pairs import AFTER, BEFORE, find_pairs
from trilith.recommend.model.requests import Requests
from trilith.recommend.model.sources import Neighbors, event_shares

# The last two differ only in their high words.
ITEMS = [*range(30), 2**48 - 1, 2**32 + 5]
items = st.sampled_from(ITEMS)
STATE = tables.RecommenderState(1, 2, repeats=False, neighbors=8, history=24)


def zeros(count):
    return np.zeros(count, np.int64)


def neighbors_row(pairs, size=8):
    row, entries = np.zeros((1, 3 + 3 * size), np.float32), np.zeros((len(pairs), 3), np.float32)
    entries.view(np.uint32)[:, :2] = (
        np.array([item for item, _ in pairs]).view(np.uint32).reshape(-1, 2)
    )
    entries[:, 2] = [weight for _, weight in pairs]
    tables.AddNeighbors().add(row, zeros(len(pairs)), entries)
    return row[0]


def shares_in(row):
    size, words = (len(row) - 3) // 3, row.view(np.uint32).astype(np.int64)
    ids = words[3 + 2 * size :] << 32 | words[3 + size : 3 + 2 * size]
    return {int(ids[at]): row[3 + at] / (row[0] + 2 * row[1]) for at in range(words[2])}


def history_row(events, size=24, latest=None):
    row = np.zeros((1, 2 + 3 * size), np.float32)
    if events:
        ids, times, weights = map(np.array, zip(*events, strict=True))
        entries = tables.history_entries(ids, times, weights.astype(np.float32))
        tables.AddToHistory(latest).add(row, zeros(len(events)), entries)
    return row


@pytest.mark.parametrize("count", [5, 200, 3_000])
def test_neighbor_list_decays_and_evicts_its_lowest_weight_entry(count):
    random = np.random.default_rng(count)
    pairs = [(ITEMS[-min(random.zipf(1.5), 32)], random.uniform(1, 9)) for _ in range(count)]
    kept, total = {}, 0.0
    for item, weight in pairs:
        if item not in kept and len(kept) == 8:
            del kept[min(kept, key=kept.get)]
        kept[item] = kept.get(item, 0) + weight
        left = 1 / (1 + weight / 1_000)
        kept, total = {item: w * left for item, w in kept.items()}, (total + weight) * left
    expected = {item: weight / (total + 2) for item, weight in kept.items()}
    assert shares_in(neighbors_row(pairs)) == pytest.approx(expected, rel=1e-3)


@settings(max_examples=300)
@given(st.lists(st.tuples(st.sampled_from(ITEMS[-9:]), st.integers(0, 40)), max_size=60))
def test_a_full_history_evicts_the_older_item_with_the_lowest_squared_count_per_age(events):
    kept = []
    for item, time_s in events:
        _, before_s, count = next((e for e in kept if e[0] == item), (item, 0, 0))
        kept = [e for e in kept if e[0] != item]
        if len(kept) == 6:
            now_s = max(time_s, kept[0][1])
            values = {e: e[2] ** 2 / (now_s - e[1] + 1) for e in reversed(kept[2:])}
            kept.remove(min(values, key=values.get))
        kept = sorted([(item, max(time_s, before_s), count + 1), *kept], key=lambda e: -e[1])

    row = history_row([(*event, 1) for event in events], size=6, latest=2)
    found = Requests.from_rows(np.ones(1, np.uint64), np.zeros(1), row)
    columns = found.items, found.times_s, found.counts
    assert [*zip(*(column[0, : len(kept)].tolist() for column in columns), strict=True)] == kept
    assert (found.items[0, len(kept) :] == -1).all()


@settings(max_examples=600)
@given(st.lists(st.tuples(items, st.integers(0, 6), st.sampled_from([0.5, 1, 4])), max_size=30))
def test_a_history_keeps_the_latest_distinct_items(events):
    kept = []
    for item, time_s, weight in events:
        _, before_s, count, heaviest = next((e for e in kept if e[0] == item), (item, 0, 0, 0))
        entry = item, max(time_s, before_s), count + 1, max(weight, heaviest)
        kept = sorted([entry, *(e for e in kept if e[0] != item)], key=lambda e: -e[1])[:4]
    found = Requests.from_rows(np.ones(1, np.uint64), np.zeros(1), history_row(events, 4))
    columns = found.items, found.times_s, found.counts, found.weights
    assert [*zip(*(column[0, : len(kept)].tolist() for column in columns), strict=True)] == kept
    assert (found.items[0, len(kept) :] == -1).all()
    assert found.forgotten[0] == len(events) - sum(entry[2] for entry in kept)


@given(st.lists(st.tuples(st.floats(0, 1e6), st.sampled_from([0.0, 1.0, 2.5])), min_size=1))
def test_count_decay_is_independent_of_event_order(events):
    row = np.zeros((1, 14), np.float32)
    tables.AddDecayed().add(row, zeros(len(events)), tables.pack_entries(*np.array(events).T))
    latest_s = max((time_s for time_s, weight in events if weight), default=0)
    counts = [
        sum(weight * 2 ** ((time_s - latest_s) / half) for time_s, weight in events if weight)
        for half in tables.HALF_LIVES_S
    ]
    expected = [min(events)[0] + 1, latest_s, *counts]
    assert tables.as_float64(row)[0].tolist() == pytest.approx(expected)


@given(st.lists(st.tuples(items, st.floats(-9, 9)), min_size=1, unique_by=lambda pair: pair[1]))
def test_the_best_items_are_kept_with_their_highest_scores(entries):
    row, (ids, scores) = np.zeros((1, 16), np.float32), np.array(entries).T
    tables.KeepBest().add(row, zeros(len(entries)), tables.pack_entries(ids + 1, scores))
    highest = dict(sorted(entries, key=lambda pair: pair[1]))
    expected = dict(sorted(highest.items(), key=lambda pair: -pair[1])[:4])
    assert {key - 1: s for key, s in tables.as_float64(row).reshape(-1, 2) if key} == expected


@settings(max_examples=300)
@given(
    st.lists(st.tuples(st.integers(0, 1), items, st.sampled_from([1, 2])), min_size=1, max_size=70)
)
def test_event_forms_cooccurrence_pairs_with_the_users_earlier_items(events):
    earlier, expected, before_first = defaultdict(list), [], []
    for user, item, weight in events:
        before_first.append([*earlier[user]])
        others = [key for key in earlier[user] if key != item]
        for distance, other in enumerate(others[:BEFORE], 1):
            expected.append((2 * item + 1, other, weight / math.sqrt(distance)))
            expected += [(2 * other, item, weight / distance)] if distance <= AFTER else []
        earlier[user] = [item, *others][:24]
    users, ids, weights = map(np.array, zip(*events, strict=True))
    weights, most = weights.astype(np.float32), len(events) * (AFTER + BEFORE)
    entries = tables.history_entries(ids, zeros(len(ids)), weights)
    width, found = STATE.history_width, (zeros(most), zeros(most), np.zeros(most, np.float32))
    first = np.zeros((min(len(events), 9), width), np.float32)
    given = users, as_uint32(entries), weights, as_uint32(first)
    count = find_pairs(np.zeros(2 * width, np.uint32), width, 24, *given, *found)
    assert [*zip(found[0][:count], found[1][:count], strict=True)] == [
        entry[:2] for entry in expected
    ]
    assert found[2][:count].tolist() == pytest.approx([entry[2] for entry in expected])
    requests = Requests.from_rows(users[:9], zeros(len(first)), first)
    assert [row[row >= 0].tolist() for row in requests.items] == before_first[:9]


@pytest.mark.parametrize(
    ("late", "expected"),
    [
        ((9, 15), {(1, 9): 1, (9, 2): 1, (9, 3): 0.5}),
        ((9, 5), {}),  # before a full history
        ((2, 20), {(1, 2): 1}),  # a replay
    ],
)
def test_late_event_forms_cooccurrence_pairs_with_items_near_its_time(late, expected):
    row, one = history_row([(1, 10, 1), (2, 20, 1), (3, 30, 1)], 3), np.ones(1, np.float32)
    entry = tables.history_entries(*np.array(late)[:, None], one)
    found = zeros(50), zeros(50), np.zeros(50, np.float32)
    given = zeros(1), as_uint32(entry), one, np.zeros(0, np.uint32)
    pairs = range(find_pairs(as_uint32(row), row.size, (row.size - 2) // 3, *given, *found))
    lists, others, weights = found
    assert {(lists[i] // 2, others[i]): weights[i] for i in pairs if not lists[i] % 2} == expected
    assert {(others[i], lists[i] // 2) for i in pairs if lists[i] % 2} == {*expected}


@given(st.lists(st.lists(items | st.just(-1), min_size=12, max_size=12), min_size=1, max_size=3))
def test_candidate_pool_adds_distinct_items_up_to_the_limit(rows):
    given = np.array(rows)
    pool = CandidatePool(len(rows), 5, given[:, :2])
    numbers = np.hstack([pool.add(given[:, 2:7], 3), pool.add(given[:, 7:], 5)])
    for row, own, count, found in zip(rows, pool.items, pool.counts, numbers, strict=True):
        first, second = (
            [i for i in part if i not in (-1, *row[:2])] for part in (row[2:7], row[7:])
        )
        assert own[:count].tolist() == [*dict.fromkeys(first[:3] + second)][:5]
        assert all(own[at] == item for item, at in zip(row[2:], found, strict=True) if at >= 0)


@pytest.mark.parametrize("seed", range(6))
def test_neighbor_scores_sum_normalized_weights_over_recent_items(seed, monkeypatch):
    monkeypatch.setattr(Neighbors, "_LIMIT", 6)
    random = np.random.default_rng(seed)
    lists = {
        2 * item + side: neighbors_row([(random.choice(ITEMS), w) for w in random.uniform(1, 3, 7)])
        for item in ITEMS
        for side in (0, 1)
    }
    stored = dict(
        zip(STATE.neighbor_list_keys(np.array([*lists])).tolist(), lists.values(), strict=True)
    )
    histories = [random.permutation(ITEMS)[:length].tolist() for length in (3, 0, 22)]
    rows = np.vstack([history_row([(key, 0, 1) for key in own[::-1]]) for own in histories])
    requests = Requests.from_rows(np.ones(3, np.uint64), np.zeros(3), rows)
    pool = CandidatePool(3, 7, requests.items[:, :2])
    pool.add(np.full((3, 1), 7), 1)
    before = pool.counts.copy()

    def pull(wanted):
        return {name: np.array([stored[k] for k in keys.tolist()]) for name, keys in wanted.items()}

    sums = Neighbors(STATE).propose(requests, 1, pool, pull)[0].reshape(3, 7, -1)
    for r, history in enumerate(histories):
        expected = defaultdict(lambda: np.zeros(11))
        for k, item in enumerate(history[:20]):
            for side in (0, 1):
                for other, share in shares_in(lists[2 * item + side]).items():
                    shares = share * np.array([k == 0, 0.7**k, 0.97**k / 4, k == 1])
                    expected[other][5 * side :][:5] += [*shares, math.sqrt(shares[1])]
                    expected[other][10] += 1
        new = [key for key in expected if key not in (7, *history[:2])]
        new.sort(key=lambda key: -expected[key] @ [0, 1, 1, 0, 0, 0, 0.5, 0.5, 0, 0, 0])
        found = pool.items[r, : pool.counts[r]].tolist()
        assert sorted(found[before[r] :]) == sorted(new[:6])
        for at, item in enumerate(found):
            np.testing.assert_allclose(sums[r, at, :11], expected[item], rtol=1e-4)


def test_popularity_inputs_are_decayed_shares_and_ages():
    random = np.random.default_rng(1)
    items, times_s = random.integers(0, 4, 300), np.sort(random.uniform(1, 3e5, 300))
    rows, entries = np.zeros((5, 14), np.float32), tables.pack_entries(times_s, np.ones(300))
    for places in (items, np.full(300, 4)):
        tables.AddDecayed().add(rows, places, entries)
    counts, now_s = tables.as_float64(rows), np.array([2e5, 4e5])
    places, requests = np.array([2, 0, 3, 2]), np.array([0, 0, 1, 1])
    out, means = np.empty((7, 4), np.float32), np.empty(4, np.float32)
    shares = event_shares(counts[:4], counts[4]).ravel()
    write_popularity(counts[:4].ravel(), shares, places, requests, now_s, out.ravel(), means)
    left = np.exp2((times_s - times_s[-1]) / tables.HALF_LIVES_S[:, None])
    wanted = (left @ (items[:, None] == places) + 0.02) / (left.sum(axis=1, keepdims=True) + 10)
    ends_s = np.array([times_s[items == item][[0, -1]] for item in places]).T
    assert out == pytest.approx(np.vstack([wanted, np.maximum(now_s[requests] - ends_s, 0)]))
    assert means == pytest.approx(wanted.mean(axis=0))
