"""The kernels with row hints equal plain references, whatever happened to the rows since their lookup."""

from __future__ import annotations

import copy

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from trilith.ps.messages import RowGradients  # noqa: E402
from trilith.ps.optimizers import Sgd  # noqa: E402
from trilith.torch import Embedding, hinted  # noqa: E402
from trilith.torch.storage import Settings  # noqa: E402

WIDTHS = pytest.mark.parametrize("width", [1, 16, 37])


def random_keys(n, seed=0):
    return np.random.default_rng(seed).integers(0, 2**64, n, dtype=np.uint64)


def gradients(keys, width):
    grads = np.random.default_rng(keys.size).normal(size=(keys.size, width)).astype(np.float32)
    return RowGradients(keys, grads, np.ones(keys.size, np.uint32))


def table_of(keys, width):
    """Return a table at time 12 in which every second key has expired."""
    table = Settings(width, 1.0, 0, 1, 1000, 10, None, None).new_table(Sgd(0.1))
    table.push(gradients(keys, width), now_s=1)
    table.push(gradients(keys[::2], width), now_s=8)
    table.advance_clock(12)
    return table


@WIDTHS
@pytest.mark.parametrize("n", [0, 1, 47, 60_000])  # the last has keys with equal tags
def test_pull_matches_the_table_and_locates_the_rows(width, n):
    keys = random_keys(n)
    table = table_of(keys, width)
    wanted = np.concatenate([keys, random_keys(n, 1), keys[:5]])
    weights, hints = hinted.pull_with_hints(table, wanted)
    np.testing.assert_array_equal(weights, table.pull(wanted))
    found = hints >= 0
    np.testing.assert_array_equal(found, table.contains(wanted))
    stored = table.rows.arrays.keys[hints[found] * (table.rows.layout.stride // 2)]
    np.testing.assert_array_equal(stored, wanted[found])


@WIDTHS
@pytest.mark.parametrize(("n", "distinct"), [(0, 1), (1, 1), (9, 1), (500, 40), (500, 5_000)])
def test_gradient_sums_match_a_dict_reference(width, n, distinct):
    keys = np.random.default_rng(0).choice(random_keys(distinct), n)
    grads = gradients(keys, width).grads
    places = {}
    for i, key in enumerate(keys.tolist()):
        places.setdefault(key, []).append(i)
    total = hinted.sum_gradients(
        [(keys[part], part, grads[part]) for part in np.array_split(np.arange(n), 3)]
    )
    assert total.keys.tolist() == list(places)
    assert total.hints.tolist() == [indexes[0] for indexes in places.values()]
    assert total.counts.tolist() == [len(indexes) for indexes in places.values()]
    assert total.grads.tolist() == [sum(grads[indexes]).tolist() for indexes in places.values()]


@WIDTHS
@pytest.mark.parametrize("since", ["nothing", "expired", "freed", "reused", "sealed", "replaced"])
def test_push_matches_the_table_even_with_stale_cached_row_indexes(width, since):
    # A free row holds the number of the next free row in place of its key, so these keys can match it.
    keys = np.arange(300, dtype=np.uint64)
    table = table_of(keys[:200], width)
    _, hints = hinted.pull_with_hints(table, keys)
    if since == "expired":
        table.advance_clock(30)
    elif since in ("freed", "reused"):
        table.remove(keys[:100])
        hints[:99] = np.arange(1, 100)
        if since == "reused":
            table.push(gradients(random_keys(100), width), now_s=12)
    elif since == "sealed":
        table.seal()
    elif since == "replaced":
        table = table_of(keys[50:60], width)
    reference, step = copy.deepcopy(table), gradients(keys, width)
    created = hinted.push_with_hints(
        table, hinted.GradientTotal(keys, hints, step.grads, step.counts)
    )
    assert created == reference.push(step, now_s=reference.clock_s)[0]
    for export in (type(table).export, type(table).seal):
        ours, theirs = export(table), export(reference)
        for column in ("fids", "weights", "last_seen_s"):
            np.testing.assert_array_equal(getattr(ours, column), getattr(theirs, column))


def test_step_applies_to_a_state_loaded_after_the_lookup():
    module, other = Embedding(1), Embedding(1)
    module.assign([1, 2], [[1.0], [2.0]])
    other.assign([0, 2], [[10.0], [20.0]])
    optimizer = torch.optim.SGD(module.parameters(), lr=1.0)
    module([2, 2]).sum().backward()
    other.assign([1], [[30.0]])
    module.load_state_dict(other.state_dict())
    optimizer.step()
    assert module([0, 1, 2]).tolist() == [[10.0], [30.0], [18.0]]


@pytest.mark.parametrize(("n", "distinct"), [(0, 1), (1, 1), (9, 1), (500, 40), (500, 5_000)])
def test_deduplication_matches_a_dict_reference(n, distinct):
    keys = np.random.default_rng(0).choice(random_keys(distinct), n)
    unique, places = hinted.deduplicate(keys)
    assert unique.tolist() == list(dict.fromkeys(keys.tolist()))
    assert unique[places].tolist() == keys.tolist()


@WIDTHS
@pytest.mark.parametrize("sizes", [[0], [0, 7], [60, 0, 90]])
def test_sums_of_totals_match_a_dict_reference(width, sizes):
    random = np.random.default_rng(0)
    totals = []
    for size in sizes:
        keys = random.choice(random_keys(50), size)
        counts = random.integers(1 << 25, size=size, dtype=np.uint32)
        hints = random.integers(-1, 100, size)
        totals.append(hinted.GradientTotal(keys, hints, gradients(keys, width).grads, counts))

    rows_by_key = {}
    for total in totals:
        for key, hint, grad, count in zip(*total, strict=True):
            first_hint, grads, counts = rows_by_key.get(key, (hint, 0, 0))
            rows_by_key[key] = first_hint, grads + grad, counts + count

    for summed, keys, scale in [
        (hinted.add_gradient_totals(*totals), list(rows_by_key), 1),
        (hinted.add_gradient_totals(*totals, scale=0.5), list(rows_by_key), 0.5),
        (hinted.merge_totals(totals, 0.5), sorted(rows_by_key), 0.5),
    ]:
        assert summed.keys.tolist() == keys
        assert summed.hints.tolist() == [rows_by_key[key][0] for key in keys]
        assert summed.grads.tolist() == [(rows_by_key[key][1] * scale).tolist() for key in keys]
        assert summed.counts.tolist() == [rows_by_key[key][2] for key in keys]
