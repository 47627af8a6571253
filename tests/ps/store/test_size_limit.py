"""The default store stays within 30 times the model, and still has a day of history."""

from dataclasses import replace
from itertools import pairwise

import pytest

from tests.ps.store.manifests import chain, make_manifest
from trilith.ps.block.block import Cursor
from trilith.ps.store.inventory import Inventory
from trilith.ps.store.lifecycle.retention import plan_pruning
from trilith.ps.store.names import parse_cursor
from trilith.ps.store.settings import StoreSection

GIB, DAY_S, KEEP = 1 << 30, 86_400, StoreSection("store").keep


def simulate_pruning(times_s, per_base, model=lambda _: GIB, keep=KEEP, **options):
    """Write checkpoints whose blocks reach the model's size `per_base` at a time.

    Yield the store's size in GiB before each pruning, and the checkpoints' ages after it.
    """
    bases, blocks, kept = {}, {}, {}
    for number, now_s in enumerate(times_s):
        epoch, base = number + 1, number // per_base * per_base
        blocks[0, Cursor(epoch, 1)] = model(epoch) // per_base
        bases.setdefault((0, Cursor(base, 1)), model(epoch))
        chains = [chain(0, base, range(base + 1, epoch + 1))]
        made = make_manifest(epoch, chains, created_us=now_s * 10**6)
        kept[made.at] = replace(made, bytes_written=blocks[0, made.at])
        if number % per_base == 0:
            size = sum([*bases.values(), *blocks.values()]) / GIB
            found = Inventory(blocks, bases, kept, kept)
            planned = plan_pruning(found, keep, now_us=made.created_us, **options)
            for at in planned.checkpoints:
                del kept[at]
            for name in planned.files:
                del (bases if name.endswith("base") else blocks)[0, parse_cursor(name)]
            yield size, sorted(now_s - manifest.created_us // 10**6 for manifest in kept.values())


@pytest.mark.parametrize("per_base", [1, 8])
def test_fast_changing_model_keeps_a_day_of_checkpoints_within_30x_its_size(per_base):
    # Two days with a checkpoint every few minutes, and then one every second.
    slow = range(0, 2 * DAY_S, 2_400 // per_base)
    sizes, ages = zip(
        *simulate_pruning([*slow, *range(2 * DAY_S, 2 * DAY_S + 400)], per_base), strict=True
    )
    assert 26 < max(sizes) <= 30
    for left in ages[40:]:
        assert DAY_S <= left[-1] <= 1.3 * DAY_S
    assert ages[-1][:2] == [0, 1]
    # The last 2,400 s before the fast phase have one base snapshot.
    assert all(older <= 3 * newer + 2_400 for newer, older in pairwise(ages[-1]))


def test_tight_size_limit_thins_checkpoints_but_keeps_their_time_span():
    *_, (size, ages) = simulate_pruning(range(0, DAY_S, 600), 1, keep=replace(KEEP, copies=12))
    assert size <= 12
    assert ages[-1] == DAY_S - 600


def test_a_small_hot_model_keeps_every_checkpoint_of_the_last_two_minutes_and_its_history():
    times_s = [*range(0, 2 * DAY_S, 2_400), *range(2 * DAY_S, 2 * DAY_S + 200)]
    options = {"per_base": 1, "model": lambda _: 5 << 20}
    *_, (_, thinned) = simulate_pruning(times_s, **options)
    *_, (_, ages) = simulate_pruning(times_s, **options, unthinned_s=StoreSection("s").unthinned_s)
    assert 60 not in thinned
    assert ages[:121] == [*range(121)]
    assert len(ages) <= 121 + len(thinned)
    assert ages[-1] >= DAY_S


def test_the_checkpoint_before_an_idle_time_is_not_thinned_at_once():
    times_s = [*range(0, 6_000, 60), *range(DAY_S, DAY_S + 100)]
    *_, (_, ages) = simulate_pruning(times_s, 1, lambda _: 5 << 20, unthinned_s=120.0)
    assert ages[:101] == [*range(100), DAY_S + 99 - 5_940]


@pytest.mark.parametrize("per_base", [1, 8])
def test_large_and_frequent_checkpoints_keep_the_size_bound_despite_the_exemption(per_base):
    times_s = [*range(0, 2 * DAY_S, 2_400 // per_base), *range(2 * DAY_S, 2 * DAY_S + 200)]
    sizes, ages = zip(*simulate_pruning(times_s, per_base, unthinned_s=120.0), strict=True)
    assert max(sizes) <= 30
    assert ages[-1][:4] == [0, 1, 2, 3]


def test_a_fixed_interval_of_checkpoints_gets_no_exemption_from_the_size_limit():
    assert StoreSection("store", checkpoint_every_s=1.0).unthinned_s is None


def test_a_small_store_is_not_thinned():
    *_, (_, ages) = simulate_pruning(range(60), 1, lambda _: 1 << 20)
    assert len(ages) == 60


def test_emptied_model_keeps_its_old_checkpoints():
    *_, (_, ages) = simulate_pruning(range(20), 1, lambda epoch: GIB if epoch < 10 else 1)
    assert len(ages) == 20


def test_snapshots_do_not_displace_other_checkpoints():
    *_, (_, ages) = simulate_pruning(
        range(60), 1, pinned=[Cursor(epoch, 1) for epoch in range(1, 21)]
    )
    assert ages[-20:] == list(range(40, 60))
    assert len(ages) == 20 + 13


def pruned_epochs(chains, blocks, bases, rows=0):
    """Return the epochs that pruning deletes, given one chain for each epoch and the files' sizes by epoch."""
    made = [make_manifest(at, [shard], created_us=at * 10**6) for at, shard in enumerate(chains, 1)]
    kept = {manifest.at: replace(manifest, rows={"default": rows}) for manifest in made}
    files = ({(0, Cursor(at, 1)): size for at, size in sizes.items()} for sizes in (blocks, bases))
    planned = plan_pruning(Inventory(*files, kept, kept), KEEP, now_us=made[-1].created_us)
    return [at.epoch for at in planned.checkpoints]


def test_checkpoints_that_share_all_files_with_the_newest_are_kept():
    chains = [chain(0, None, range(1, end + 1)) for end in range(1, 41)]
    assert pruned_epochs(chains, dict.fromkeys(range(1, 41), GIB), {}) == []


def test_model_that_outgrew_its_base_snapshots_keeps_its_old_checkpoints():
    chains = [chain(0, 1, []), chain(0, 2, []), chain(0, 2, [3])]
    assert pruned_epochs(chains, {3: GIB}, {1: 1_000, 2: 1_000}) == []


@pytest.mark.parametrize(("rows", "epochs"), [(0, [1]), (40 * GIB // 76, [])])
def test_model_that_grew_by_many_blocks_keeps_its_old_checkpoints(rows, epochs):
    chains = [chain(0, 1, []), chain(0, 2, range(3, 43))]
    assert (
        pruned_epochs(chains, dict.fromkeys(range(3, 43), GIB), {1: 1_000, 2: 1_000}, rows)
        == epochs
    )
