"""Each limit of the store holds exactly: its last allowed value is accepted, and the next is not."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from pydantic import TypeAdapter, ValidationError

from tests.ps.store.blocks_by_hand import table_delta
from tests.ps.store.leases import LEASE_S, remote_holder, take_lease
from tests.ps.store.manifests import DESCRIPTION, chain, make_manifest
from trilith.base.clock import ManualClock
from trilith.base.errors import CorruptFileError, SpecError, StoreUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.store import manifest
from trilith.ps.store.description import row_bytes
from trilith.ps.store.formats import base_format
from trilith.ps.store.formats.base_format import BaseFileSection, BaseTable, section_ends
from trilith.ps.store.formats.rows import BucketRange, bucket_ranges, row_buckets, rows_in_buckets
from trilith.ps.store.inventory import Inventory, ReachableFiles
from trilith.ps.store.lifecycle import size_limit
from trilith.ps.store.lifecycle.age import CheckpointAges, ages_from_times
from trilith.ps.store.lifecycle.retention import PrunePlan, plan_pruning
from trilith.ps.store.manifest import ShardChain, decode_manifest, encode_manifest
from trilith.ps.store.merging.compaction import group_blocks_to_merge
from trilith.ps.store.names import (
    base_name,
    block_name,
    is_snapshot_name,
    lease_name,
    manifest_name,
    merged_block_cursor,
    serving_snapshot_name,
)
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader, split_bucket_ranges
from trilith.ps.store.records.lease import current_holder
from trilith.ps.store.records.lease_record import (
    LeaseHolder,
    LeaseRecord,
    active_lease,
    encode_lease,
    read_leases,
)
from trilith.ps.store.records.serving_record import ModelSource
from trilith.ps.store.resume import ThrottledProgress
from trilith.ps.store.settings import CompactSection, InitFromSection, KeepSection, StoreSection

SECOND_US = 1_000_000


def manifests_at(*seconds):
    """Return checkpoints with these timestamps, newest first, each with one base snapshot."""
    epochs = range(len(seconds), 0, -1)
    return [
        make_manifest(epoch, [chain(0, epoch, ())], created_us=round(second * SECOND_US))
        for epoch, second in zip(epochs, seconds, strict=True)
    ]


def pruning_plan(manifests, keep, now_s, size=10, **options):
    by_cursor = {saved.at: saved for saved in manifests}
    inventory = Inventory({}, {(0, at): size for at in by_cursor}, by_cursor, by_cursor)
    return plan_pruning(inventory, keep, now_us=round(now_s * SECOND_US), **options)


def kept_ages(ages_s, keep, **options):
    manifests = manifests_at(*(10_000 - age_s for age_s in ages_s))
    gone = pruning_plan(manifests, keep, 10_000, **options).checkpoints
    return [age_s for age_s, saved in zip(ages_s, manifests, strict=True) if saved.at not in gone]


def test_one_minute_of_clock_skew_is_tolerated():
    assert [*ages_from_times(manifests_at(160, 130), 100 * SECOND_US).values()] == [-60, -30]
    assert ages_from_times(manifests_at(160.000001), 100 * SECOND_US) is None
    assert ages_from_times(manifests_at(10, 70), 100 * SECOND_US) is not None
    assert ages_from_times(manifests_at(10, 70, 70.000001), 100 * SECOND_US) is None


def test_checkpoint_age_ignores_clock_jumps_beyond_the_age_limit():
    clock = ManualClock(50 * SECOND_US)
    ages = CheckpointAges(clock)
    own, *earlier = manifests = manifests_at(900, 100, 99.5, 89.5, 79, 85, 84)
    clock.advance_s(3.0)
    ages.record(own)
    clock.advance_s(2.0)
    assert [*ages.ages(manifests, 10.0).values()] == [2, 5, 5.5, 15.5, 15.5, 15.5, 16.5]
    assert ages.ages(earlier, 10.0)[earlier[0].at] == 5
    ages.drop_missing(earlier)  # a listing from before the newest checkpoint
    assert len(ages) == 1


@pytest.mark.parametrize(("most_bytes", "kept"), [(19, 1), (20, 2), (29, 2), (30, 3)])
def test_checkpoints_may_fill_the_size_limit_exactly(most_bytes, kept):
    assert len(kept_ages([0, 1, 2, 3], KeepSection.only(size=most_bytes))) == kept


def test_retention_scan_continues_past_snapshots_and_expired_checkpoints():
    assert kept_ages([0, 1, 2, 3], KeepSection.only(3), pinned=[Cursor(3, 1)]) == [0, 1, 2]
    assert kept_ages([0, 50, 5, 10, 11], KeepSection.only(age_s=10.0)) == [0, 5, 10]


def test_only_retained_checkpoints_are_flagged_for_uncertain_age():
    manifests, keep = (
        manifests_at(2_000, 1_100.5, 1_100, 1_090, 1_089, 500, 400),
        KeepSection.only(6, age_s=10.0),
    )
    assert pruning_plan(manifests, keep, 1_100).doubtful == 3
    assert pruning_plan(manifests, keep, 1_100, pinned=[manifests[5].at]).doubtful == 2
    assert pruning_plan(manifests, KeepSection.only(6), 1_100).doubtful == 0


def test_checkpoint_spacing_doubles_up_to_a_quarter_of_the_retention_period():
    keep = KeepSection(1, history_s=64.0, copies=None)
    assert kept_ages(range(100), keep) == [0, 1, 2, 4, 8, 16, 32, 48, 64]
    assert kept_ages(range(9), keep) == [0, 1, 2, 4, 8]
    assert kept_ages(range(0, 900, 100), keep) == [0, 100, 200, 300, 400]


@pytest.mark.parametrize(("size", "kept"), [(16 << 20, 8), ((16 << 20) + 1, 7), (1 << 30, 2)])
def test_size_limit_allows_at_least_128_mib_and_two_of_six_model_copies(size, kept):
    assert len(kept_ages(range(9), KeepSection(history_s=None, copies=6), size=size)) == kept


@pytest.mark.parametrize(
    ("copies", "kept"),
    [(9, [0, 10, 12, 100, 1_000]), (8, [0, 10, 100, 1_000]), (7, [0, 10, 1_000]), (6, [0, 1_000])],
)
def test_thinning_drops_the_checkpoint_with_the_closest_neighbors_first(copies, kept):
    manifests = manifests_at(*(10_000 - age_s for age_s in (0, 10, 11, 12, 100, 1_000)))
    by_cursor = {saved.at: saved for saved in manifests}
    inventory = Inventory({}, {(0, at): 1 << 30 for at in by_cursor}, by_cursor)
    found = size_limit.fit_to_size_limit(
        inventory, {*by_cursor}, (), copies, lambda _: {*by_cursor}
    )
    ages_s = sorted(10_000 - by_cursor[at].created_us // SECOND_US for at in found)
    assert ages_s == kept


def test_the_eight_newest_lease_records_are_kept():
    (newest,) = manifests_at(0)
    inventory = Inventory(manifests={newest.at: newest}, fencing_tokens=tuple(range(1, 11)))
    assert plan_pruning(inventory, KeepSection(), now_us=0).leftovers == (
        lease_name(1),
        lease_name(2),
    )


@pytest.mark.parametrize(
    ("blocks", "most_bytes", "runs"),
    [
        ([1, 1, 1, 9], 3, [3, 1]),
        ([1, 1, 1, 9], 2, [1, 2, 1]),
        ([-4, 1, 1, 9], 99, [3, 1]),
        ([-5, 1, 1, 9], 99, [1, 2, 1]),
        ([5, 1, 1, 9], 99, [3, 1]),
        ([1, -1, 9], 99, [1, 1, 1]),
    ],
)
def test_block_merges_fit_in_memory_and_grow_a_merged_block_by_half(blocks, most_bytes, runs):
    """Negative sizes are those of merged blocks."""
    cursors = [Cursor(epoch, 1) for epoch in range(len(blocks))]
    cursors = [
        merged_block_cursor(at) if size < 0 else at
        for at, size in zip(cursors, blocks, strict=True)
    ]
    found = group_blocks_to_merge(
        ShardChain(0, None, tuple(cursors)), [*map(abs, blocks)], most_bytes
    )
    assert [len(run) for run in found] == runs
    assert [at for run in found for at in run] == cursors


def test_base_snapshot_section_is_split_only_if_it_exceeds_4_mib():
    rows = np.full(1_024, 64.0)
    assert section_ends(rows, 64, 0, 1_024) == [1_024]
    rows[700] += 1
    assert section_ends(rows, 64, 0, 1_024) == [512, 1_024]
    assert section_ends(rows, 1 << 20, 4, 8) == [5, 6, 7, 8]


@pytest.mark.parametrize(("width", "state_width"), [(1, 0), (3, 5)])
def test_a_stored_row_has_an_id_a_time_and_its_floats(width, state_width):
    size = np.dtype([("", "u8"), ("", "u4"), ("", "f4", (width + state_width,))]).itemsize
    assert row_bytes(width, state_width) == size
    assert base_format.section_bytes(16, width, state_width) == 16 * size


def test_the_rows_of_a_bucket_range_are_estimated_from_its_sections():
    sections = BaseFileSection(0, 256, 512, 0, 0, b""), BaseFileSection(256, 1_024, 768, 0, 0, b"")
    table = BaseTable(1, 0, sections)
    ranges = (0, 1_024), (10, 20), (250, 260), (300, 301)
    assert [table.rows_between(*buckets) for buckets in ranges] == [1_280, 20, 16, 1]


@pytest.mark.parametrize(
    ("size", "memory", "windows"),
    [(0, 9, 1), (9, 9, 1), (10, 9, 2), (3, 0, 3), (1 << 40, 1, 1_024)],
)
def test_checkpoint_is_read_in_the_fewest_bucket_ranges_that_fit_in_memory(size, memory, windows):
    assert len(list(split_bucket_ranges(size, memory))) == windows


def test_shard_count_is_1_to_1024_and_bucket_ranges_do_not_overlap():
    assert (len(bucket_ranges(1)), len(bucket_ranges(1_024))) == (1, 1_024)
    for shards in (0, 1_025):
        with pytest.raises(SpecError, match="use 1 to 1,024 shards"):
            bucket_ranges(shards)
    others = (0, 5), (0, 6), (6, 7), (8, 20), (9, 20)
    assert [BucketRange(5, 9).overlaps(BucketRange(*other)) for other in others] == [0, 1, 1, 1, 0]


def decoded(made):
    return decode_manifest(encode_manifest(made), manifest_name(made.at))


@pytest.mark.parametrize(("seed", "other"), [(-(1 << 63), 0), ((1 << 64) - 1, 1)])
def test_a_manifest_holds_any_64_bit_seed_and_the_first_epoch(seed, other):
    made = make_manifest(2, [chain(0, None, [other, 2])])
    made = replace(
        made, description=replace(DESCRIPTION, seed=seed, recipe="{}"), skips={"p": ((0, 1),)}
    )
    assert decoded(made) == made
    with pytest.raises(CorruptFileError, match="is empty"):
        decoded(replace(made, skips={"p": ((1, 1),)}))


def test_a_chain_has_a_limited_number_of_blocks(monkeypatch):
    monkeypatch.setattr(manifest, "_MOST_BLOCKS", 4)
    assert decoded(make_manifest(9, [chain(0, None, [1, 2, 5, 6])]))
    with pytest.raises(CorruptFileError, match="limit of 4"):
        decoded(make_manifest(9, [chain(0, None, [1, 2, 5, 6, 7])]))


def test_a_manifest_does_not_grow_with_consecutive_blocks():
    short, long = (make_manifest(100, [chain(0, 1, range(2, end))]) for end in (3, 100))
    assert len(encode_manifest(short)) == len(encode_manifest(long))


def test_checkpoint_has_a_model_only_if_trained_and_all_shards_have_files():
    empty = replace(make_manifest(1), positions={"p": 0}, rows={"default": 0})
    assert (empty.includes_all_shards, empty.has_trained_model) == (True, False)
    assert replace(empty, positions={"p": 1}).has_trained_model
    assert replace(empty, rows={"default": 1}).has_trained_model
    assert not make_manifest(1, [chain(0, 1, ()), chain(1, None, ())]).has_trained_model
    assert not make_manifest(1, []).includes_all_shards


def test_snapshot_name_fits_100_characters_even_with_a_long_job_name():
    assert [is_snapshot_name(name) for name in ("a" * 100, "a" * 101, "a.tmp-1")] == [
        True,
        False,
        False,
    ]
    assert serving_snapshot_name("j" * 99, Cursor(7, 1)) == f"held-by-{'j' * 64}_7"
    assert is_snapshot_name(serving_snapshot_name("a.tmp-1", Cursor(10**12 - 1, 1)))


def test_progress_is_reported_every_two_seconds():
    clock, lines = ManualClock(SECOND_US), []
    progress = ThrottledProgress("loading", lines.append, clock)
    for done in range(1, 13):
        clock.advance_s(0.5)
        progress.record(done, 10)
    clock.advance_s(2.0)
    progress.record(1, 0)
    assert lines == ["loading: 40%", "loading: 80%", "loading: 100%", "loading: 100%"]


def test_lease_is_renewed_after_a_fifteenth_of_its_ttl_and_expires_on_time(tmp_path, clock):
    store, holder = open_location(str(tmp_path)), remote_holder()
    assert current_holder(store, clock.now_us()) is None
    with take_lease(store, clock, holder) as lease:
        taken_us = clock.now_us()
        for step_us, renewed_us in ((1_999_999, 0), (1, 2_000_000), (1, 2_000_000)):
            clock.time_us += step_us
            lease.renew()
            assert read_leases(store)[0].renewed_us == taken_us + renewed_us
        end_us = taken_us + 2_000_000 + int(LEASE_S * SECOND_US)
        assert (current_holder(store, end_us - 1), current_holder(store, end_us)) == (holder, None)
        assert active_lease(store, end_us - 1).holder == holder
        assert active_lease(store, end_us) is None
    assert current_holder(store, clock.now_us()) is None


@pytest.mark.parametrize(
    ("where", "locked", "lock", "in_time", "expired"),
    [
        ("here", True, "free", False, False),
        ("here", True, "unknown", True, True),
        ("here", False, "free", True, False),
        ("dead", True, "held", False, False),
        ("dead", False, "unknown", False, False),
        ("container", True, "held", True, True),
        ("container", True, "unknown", True, False),
        ("container", False, "held", True, False),
    ],
)
def test_file_lock_is_trusted_only_if_the_lease_holder_acquired_it(
    where, locked, lock, in_time, expired
):
    holder = LeaseHolder.for_this_process("job")
    changes = {
        "here": {},
        "dead": {"started": holder.started + 1},
        "container": {"namespace": "other"},
    }
    record = LeaseRecord(1, replace(holder, **changes[where]), 0, 0, 10, locked)
    assert (record.is_valid(9, lock=lock), record.is_valid(10, lock=lock)) == (
        in_time,
        expired,
    )


@pytest.mark.parametrize("lost", [15, 16])
def test_lease_acquisition_is_attempted_16_times(tmp_path, clock, monkeypatch, lost):
    store = open_location(str(tmp_path))
    create, races = store.create, iter(range(lost))
    monkeypatch.setattr(
        store,
        "create",
        lambda name, data: (
            not (name.startswith("claims") and next(races, None) is not None) and create(name, data)
        ),
    )
    if lost == 15:
        take_lease(store, clock).release()
    else:
        with pytest.raises(StoreUnavailableError, match="16 other processes in a row"):
            take_lease(store, clock)


def test_each_bucket_is_read_from_exactly_one_shard(tmp_path):
    reader = CheckpointReader(open_location(str(tmp_path)), make_manifest(1))
    assert [reader.shard_of(bucket) for bucket in (0, 511, 512, 1_023)] == [0, 0, 1, 1]
    rows = table_delta(np.random.default_rng(0), (1, 0), range(5_000), range(5_000))
    buckets = row_buckets(rows.fids)
    for first, end in ((0, 1_023), (1, 1_024), (511, 512)):
        inside, found = (
            rows.fids[(buckets >= first) & (buckets < end)],
            rows_in_buckets(rows, first, end),
        )
        assert found.fids.tolist() == found.removed.tolist() == inside.tolist()


def test_the_store_has_its_documented_defaults():
    store = StoreSection("store")
    assert store.keep == KeepSection(1_000, None, None, 86_400.0, 30.0)
    assert store.compact_after == CompactSection(1.0, 300, 512 * 2**20)
    assert [store.interval_s(sync_s) for sync_s in (0.25, 5.0)] == [1.0, 5.0]
    assert replace(store, checkpoint_every_s=0.1).interval_s(5.0) == 0.1


@pytest.mark.parametrize(
    ("section", "key", "allowed", "rejected"),
    [
        (KeepSection, "checkpoints", [1, 1 << 62], [-1, (1 << 62) + 1]),
        (KeepSection, "copies", [6, 1_000_000], [5.5, 1_000_000.5]),
        (CompactSection, "share", [0.01, 1_000], [0, 1_000.5]),
        (CompactSection, "blocks", [1, 100_000], [0, 100_001]),
    ],
)
def test_each_setting_has_its_documented_range(section, key, allowed, rejected):
    read = TypeAdapter(section).validate_python
    assert [getattr(read({key: value}), key) for value in allowed] == allowed
    for value in rejected:
        with pytest.raises(ValidationError):
            read({key: value})


def test_urls_and_job_files_may_hold_secrets_and_are_never_shown():
    for holder in (
        StoreSection("s3://secret"),
        InitFromSection("s3://secret"),
        ModelSource("name", "secret", store="s3://secret"),
    ):
        assert "secret" not in repr(holder)


def test_pruning_keeps_referenced_files_and_files_awaiting_commit():
    newest = make_manifest(5, [chain(0, 4, [5], generation=2)], generation=2)
    needed, doomed = (
        [Cursor(5, 2), Cursor(6, 2), Cursor(7, 3)],
        [Cursor(3, 2), Cursor(5, 3), Cursor(6, 1)],
    )
    files = {(0, at): 10 for at in (*needed, *doomed)}
    inventory = Inventory(files, files | {(0, Cursor(4, 2)): 10}, {newest.at: newest})
    found = plan_pruning(
        inventory, KeepSection(), now_us=0, unfinished=["blocks/a.tmp-1-1", "claims/b.tmp-1-1"]
    )
    assert found == PrunePlan(
        (),
        tuple(name(0, at) for name in (block_name, base_name) for at in doomed),
        ("blocks/a.tmp-1-1",),
        60,
        0,
        0,
    )
    assert plan_pruning(Inventory(), KeepSection(), now_us=0) == PrunePlan((), (), (), 0, 0, 0)


def test_missing_files_take_no_space_and_shared_files_count_once():
    inventory = Inventory({(0, Cursor(2, 1)): 3, (0, Cursor(4, 1)): 50}, {(0, Cursor(1, 1)): 100})
    files = ReachableFiles(inventory)
    for base, blocks, added in ((1, [2, 3], 103), (1, [2], 0), (1, [2, 3, 4], 50), (3, [4], 0)):
        made, before = make_manifest(9, [chain(0, base, blocks)]), files.bytes
        assert files.added_bytes(made) == added
        files.add(made.shards)
        assert files.bytes == before + added


@pytest.mark.parametrize(("newer_s", "is_kept"), [(20, False), (21, True)])
def test_thinning_drops_a_checkpoint_close_in_age_to_a_smaller_one(newer_s, is_kept):
    order = [
        make_manifest(
            epoch, [chain(0, 1, range(2, epoch + 1))], created_us=(1_000 + second) * SECOND_US
        )
        for epoch, second in ((3, 100), (2, newer_s), (1, 0))
    ]
    assert [kept.at.epoch for kept in size_limit._drop_longer_chains(order)] == (
        [3, 2, 1] if is_kept else [3, 1]
    )


def test_holder_is_local_only_if_its_boot_id_is_known_and_matches():
    own = LeaseHolder.for_this_process("job")
    assert (
        own.is_replaced_on_failure,
        LeaseHolder.for_this_process("job", is_replaced=True).is_replaced_on_failure,
    ) == (
        False,
        True,
    )
    for changes in (
        {"boot": ""},
        {"boot": "!"},
        {"boot": "~"},
        {"namespace": ""},
        {"namespace": "!"},
        {"namespace": "~"},
    ):
        holder = replace(own, **changes)
        assert (holder.is_same_machine_and_boot(), holder.is_running()) == (
            "namespace" in changes,
            None,
        )


def test_looking_up_the_lease_holder_does_not_keep_the_file_lock(tmp_path, clock):
    store = open_location(str(tmp_path))
    store.write(lease_name(1), [encode_lease(LeaseRecord(1, remote_holder(), 0, 0, 1))])
    assert current_holder(store, clock.now_us()) is None
    with take_lease(store, clock):
        assert [record.locked for record in read_leases(store)] == [False, True]
