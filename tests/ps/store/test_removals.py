"""Removals merge in any order, follow renamed columns and partitions, and survive concurrent writers."""

import shutil
from dataclasses import replace
from itertools import permutations
from unittest.mock import Mock

import msgspec
import numpy as np
import pytest

from tests.simulation.environment import simulation
from trilith.base.errors import CorruptFileError, StoreUnavailableError
from trilith.ps.block.block import Cursor
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.store.description import ModelDescription
from trilith.ps.store.formats.envelope import FileKind, encode_record
from trilith.ps.store.manifest import Manifest
from trilith.ps.store.names import is_store_file, versioned_record_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.verify import verify_store
from trilith.ps.store.records.deletions import write_deletions
from trilith.ps.store.records.withdrawals import encode_withdrawals
from trilith.ps.store.removals.board import LocalLogBoard, NoticeFolder
from trilith.ps.store.removals.columns import ModelColumns, are_distinctive
from trilith.ps.store.removals.inherited import InheritedRanges
from trilith.ps.store.removals.links import Links, LogLink, write_links
from trilith.ps.store.removals.matching import ranges_in_partitions
from trilith.ps.store.removals.notice import Notice, Removals
from trilith.ps.store.removals.skips import NO_SKIPS, SkipHistory, write_skip_history
from trilith.ps.store.removals.stored import (
    StoredRemovals,
    follow_removals,
    read_removals,
    share_stored_removals,
)
from trilith.ps.stream import EVENT_TIME
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals

HASHED = 1 << 40
LOG = "clicks@0123456789ab"


def columns(item=None, /, **features):
    return ModelColumns(tuple(sorted(features.items())), item)


SHOP = columns("item", user="user", item="item")


def deleted(*ids):
    return Removals(NO_DELETIONS.with_ids({"user": np.array(ids, np.uint64)}))


def withdrawn(*items, time_us=1):
    change = WithdrawalChange.withdraw(np.array(items), time_us)
    return Removals(withdrawals=Withdrawals().apply([change]))


def ids_of(removals):
    return {column: ids.tolist() for column, ids in removals.deletions.ids.items()}


def checkpoint(positions, skips=None, event_ts_us=0):
    description = ModelDescription(0, {}, {})
    return Manifest(
        Cursor(1, 1), "m", description, (), positions, event_ts_us, 0, skips=skips or {}
    )


@pytest.mark.parametrize(
    ("listed", "partition", "expected"),
    [
        (LOG, "renamed@0123456789ab", (100, 200)),
        (LOG, f"live@17/{LOG}", (100, 200)),
        (LOG, f"{LOG}+30", (70, 170)),
        (f"{LOG}+30", LOG, (130, 230)),
        (LOG, f"{LOG}+150", (0, 50)),
        (LOG, f"{LOG}+200", None),
        (LOG, "clicks@ba9876543210", None),
        (LOG, f"{LOG}#2", (100, 200)),
        (f"{LOG}#2", LOG, None),
        ("topic/1+10", "topic/1", (110, 210)),
        ("topic/1", "topic/11", None),
        # A file's number is the length that its fingerprint covers.
        ("a.csv@0123456789ab+500", "b.csv@0123456789ab+500", (100, 200)),
        ("a.csv@0123456789ab", "a.csv@0123456789ab~150-", (0, 50)),
        ("a.csv@0123456789ab~0-900", "b.csv@0123456789ab~0-900", (100, 200)),
        ("a.csv@0123456789ab~0-900", "a.csv@0123456789ab~0-950", None),
        ("a.csv@0123456789ab", "a.csv@0123ffffffff", None),
        ("a.csv@0123456789ab", "a.csv@0123456789ab~shuffled-1-1-0-~0-900", None),
    ],
)
def test_a_range_names_the_same_records_in_another_job(listed, partition, expected):
    matched = ranges_in_partitions({listed: ((100, 200),)}, [partition])
    assert matched == ({} if expected is None else {partition: (expected,)})


@pytest.mark.parametrize(
    ("part", "position", "is_clean"),
    [("~0-100", 100, True), ("~0-150", 1, False), ("~0-150", 0, True), ("~200-", 50, True)],
)
def test_a_model_that_read_the_records_in_another_order_is_not_clean(part, position, is_clean):
    ranges = {"a.csv@0123456789ab": ((100, 200),)}
    history = NO_SKIPS.with_skipped(ranges, now_us=1)
    trained = history.trained_by(checkpoint({f"a.csv@0123456789ab{part}": position}, ranges))
    assert trained == ({} if is_clean else ranges)


def test_a_job_divides_a_file_as_the_job_that_skipped_unless_it_has_its_own_parts():
    first, second = (f"a.csv@0123456789ab~{part}" for part in ("0-100", "100-200"))
    history = NO_SKIPS.with_skipped({second: ((0, 5),)}, 1, [first, second, "b.csv@bbbbbbbbbbbb"])
    assert history.file_parts([]) == history.file_parts([first]) == {first, second}
    assert not history.file_parts(["a.csv@0123456789ab~0-150"])
    assert not history.with_lifted(history.ranges, 2).file_parts([])


def test_a_job_with_drawn_negatives_skips_the_same_records():
    plain = NO_SKIPS.with_skipped({LOG: ((10, 20),), EVENT_TIME: ((5, 6),)}, now_us=1)
    drawn = SkipHistory(offsets_per_record=3).merged(plain)
    assert drawn.ranges == {LOG: ((30, 60),), EVENT_TIME: ((5, 6),)}
    assert drawn.trained_by(checkpoint({f"{LOG}+5": 20})) == {f"{LOG}+5": ((15, 20),)}


def test_the_latest_change_of_a_range_wins_in_any_order_of_merges():
    skipped = NO_SKIPS.with_skipped({LOG: ((10, 50),)}, now_us=100)
    # The second job's clock is behind, and it began to read later.
    lifted = skipped.with_lifted({f"{LOG}+10": ((0, 20),)}, now_us=5)
    other = NO_SKIPS.with_skipped({LOG: ((15, 18),)}, now_us=200)
    for first, second, third in permutations([skipped, lifted, other]):
        assert first.merged(second).merged(third).ranges == {LOG: ((15, 18), (30, 50))}


def test_a_checkpoint_never_records_a_range_that_it_has_trained_on():
    history = NO_SKIPS.with_skipped({LOG: ((10, 50),)}, now_us=1)
    midway = checkpoint({LOG: 30})
    assert history.trained_by(midway) == {LOG: ((10, 30),)}
    assert history.ranges_after(midway) == {LOG: ((30, 50),)}
    assert not history.trained_by(checkpoint({LOG: 10}))
    assert not history.trained_by(checkpoint({LOG: 90}, {LOG: ((10, 50),)}))


def test_lifting_spares_what_the_checkpoint_has_left_out():
    ranges = {LOG: ((10, 20), (40, 50)), EVENT_TIME: ((100, 10**18),)}
    history = NO_SKIPS.with_skipped(ranges, now_us=1)
    target = checkpoint({LOG: 30}, ranges, event_ts_us=199)
    lifted = history.with_lifted(history.liftable_at(target), now_us=2)
    assert lifted.ranges_after(target) == {LOG: ((10, 20),), EVENT_TIME: ((100, 200),)}


def test_a_range_that_is_not_binding_applies_only_to_further_training():
    history = NO_SKIPS.with_undated({LOG: ((10, 20),)})
    assert history.ranges_after(checkpoint({})) == {LOG: ((10, 20),)}
    assert not history.trained_by(checkpoint({LOG: 90}))

    experiment = NO_SKIPS.with_skipped(history.ranges, now_us=1, is_binding=False)
    assert (experiment.ranges, experiment.trained_by(checkpoint({LOG: 90}))) == (history.ranges, {})

    lifted = history.with_lifted(history.ranges, now_us=1)
    assert lifted.with_undated({LOG: ((10, 20),)}) is lifted


@pytest.mark.parametrize(
    ("receiver", "expected", "is_unmatched"),
    [
        (columns(user="user", hour="hour"), {}, False),
        (columns(item="item"), {}, False),
        (columns(user="uid", hour="hour"), {"uid": [7, HASHED]}, False),
        (columns(shopper="user"), {}, False),
        # The user 7 must not become the hour 7.
        (columns(item="item", hour="hour"), {"hour": [HASHED]}, True),
        (columns(item="sku", uid="uid"), {"uid": [HASHED]}, True),
        (columns("song", song="song"), {}, False),
    ],
)
def test_deleted_ids_follow_a_renamed_column(receiver, expected, is_unmatched):
    notice = Notice(SHOP, deleted(7, HASHED))
    assert ids_of(notice.removals_for(receiver)) == {"user": [7, HASHED]} | expected
    assert bool(notice.unmatched_columns(receiver)) == is_unmatched


@pytest.mark.parametrize(
    ("receiver", "expected"),
    [
        (SHOP, [7, HASHED]),
        (columns("sku", item="sku"), [7, HASHED]),
        (columns("sku", sku="sku"), [HASHED]),
        (columns("artist", item="item", artist="artist"), []),
        (columns(item="item"), []),
    ],
)
def test_a_reader_of_the_log_gets_only_the_withdrawals_of_its_own_items(receiver, expected):
    notice = Notice(SHOP, withdrawn(7, HASHED)).for_event_log()
    assert notice.removals_for(receiver).withdrawals.items.tolist() == expected


def test_two_lists_that_disagree_at_the_same_time_do_not_reverse_each_other():
    gone = withdrawn(1).withdrawals
    back = gone.apply([WithdrawalChange.restore(np.array([1]), time_us=1)])
    assert not len(back.merged(gone).items)
    assert gone.merged(back).items.tolist() == [1]


def test_a_writer_keeps_a_notice_that_arrives_while_it_writes(tmp_path, monkeypatch):
    location = open_location(str(tmp_path))
    NoticeFolder(location).post(Notice(SHOP, deleted(1)))
    write = location.write

    def write_after_another(name, parts):
        NoticeFolder(open_location(str(tmp_path))).post(Notice(SHOP, deleted(2)))
        write(name, parts)

    monkeypatch.setattr(location, "write", write_after_another)
    NoticeFolder(location).post(Notice(SHOP, deleted(3)))
    monkeypatch.undo()
    assert ids_of(read_removals(location)) == {"user": [1, 2, 3]}

    NoticeFolder(location).post(Notice(SHOP, deleted(4)))
    assert [is_store_file(file.name) for file in location.list()] == [True]
    assert ids_of(read_removals(location)) == {"user": [1, 2, 3, 4]}


def test_the_other_streams_of_a_job_get_its_deletions_but_not_its_ranges(tmp_path):
    removals = replace(deleted(1), skips=NO_SKIPS.with_skipped({EVENT_TIME: ((1, 2),)}, now_us=1))
    for name, owns_all_streams in [("guest", False), ("clicks", True)]:
        link = LogLink(tmp_path / name, "here", owns_all_streams)
        LocalLogBoard(link).post(Notice(SHOP, removals))
        notices = LocalLogBoard(LogLink(tmp_path / "views", "here", False)).notices()
        seen = Removals().with_notices(notices, SHOP)
        assert (bool(seen.deletions.ids), seen.skips.ranges) == (owns_all_streams, {})


def test_a_reader_of_a_store_follows_its_event_log_with_rising_versions(tmp_path):
    location = open_location(str(tmp_path / "store"))
    link = LogLink(tmp_path / "clicks", "here", owns_all_streams=False)
    write_links(location, Links(columns(user="uid"), (link,)))
    reader = StoredRemovals(location)
    versions = [reader.read().deletions.version]
    for user in (1, 2):
        LocalLogBoard(link).post(Notice(SHOP, deleted(user)))
        versions.append(reader.read().deletions.version)
    assert versions == [0, 1, 2]
    assert ids_of(reader.read())["uid"] == [1, 2]
    assert reader.read() is reader.read()


def test_a_command_fails_if_the_event_log_is_on_another_machine(tmp_path):
    location = open_location(str(tmp_path / "store"))
    write_links(location, Links(SHOP, (LogLink(tmp_path / "clicks", "there", False),)))
    with pytest.raises(StoreUnavailableError, match="the event log is not at"):
        share_stored_removals(location, "here")
    share_stored_removals(location, "there")  # the log has been deleted


def test_a_copied_folder_shares_removals_with_its_own_event_log(tmp_path):
    original = open_location(str(tmp_path / "original" / "store"))
    link = LogLink(tmp_path / "original" / "clicks", "here", False)
    link.folder.mkdir(parents=True)
    write_links(original, Links(SHOP, (link,), store=original.url))
    copy = open_location(str(shutil.copytree(tmp_path / "original", tmp_path / "copy") / "store"))
    write_deletions(copy, deleted(1).deletions, term=1)

    share_stored_removals(copy, "here")
    assert [path.parts[-3:] for path in tmp_path.glob("*/clicks/*")] == [
        ("copy", "clicks", "removals")
    ]
    shutil.rmtree(tmp_path / "copy" / "clicks")
    with pytest.raises(StoreUnavailableError):
        share_stored_removals(copy, "here")


def write_handover(location):
    fields = encode_withdrawals(withdrawn(1).withdrawals)
    location.write(
        versioned_record_name("handover", 5), [encode_record(FileKind.WITHDRAWALS, fields)]
    )


def test_a_handover_of_an_earlier_release_is_read(tmp_path):
    write_handover(location := open_location(str(tmp_path)))
    assert read_removals(location).withdrawals.items.tolist() == [1]


@pytest.mark.parametrize(
    "write",
    [
        write_handover,
        lambda location: NoticeFolder(location).post(Notice(SHOP, deleted(1))),
        lambda location: write_skip_history(location, NO_SKIPS.with_undated({LOG: ((1, 2),)}), 1),
    ],
)
def test_a_corrupt_list_is_never_taken_for_an_empty_one(tmp_path, write):
    write(location := open_location(str(tmp_path)))
    assert not verify_store(location).problems

    [path] = tmp_path.glob("*/*")
    path.write_bytes(path.read_bytes()[:-1])
    assert [tmp_path / problem.name for problem in verify_store(location).problems] == [path]
    with pytest.raises(CorruptFileError):
        read_removals(location)


@pytest.mark.parametrize(
    ("is_local", "is_urgent", "polls"), [(True, False, 60), (False, False, 6), (False, True, 60)]
)
def test_a_remote_store_is_polled_every_ten_seconds(is_local, is_urgent, polls):
    reader = Mock(location=Mock(is_local=is_local))
    with simulation(0) as scheduler, follow_removals(lambda: reader, Mock(), is_urgent=is_urgent):
        scheduler.sleep(59.5)
    assert reader.read.call_count == polls


def test_a_small_hash_among_others_is_distinctive_but_a_small_integer_never_is():
    hashes = np.array([7, 1 << 30, HASHED, HASHED + 1, HASHED + 2], np.uint64)
    assert are_distinctive(hashes).tolist() == [False, True, True, True, True]
    assert are_distinctive(hashes[:3]).tolist() == [False, False, True]


def warm_started(ranges, offsets_per_record=1):
    recipe = {"inherited_ranges": InheritedRanges(ranges, offsets_per_record)}
    heir = checkpoint({LOG: 500}, {LOG: ((90, 120),)})
    return replace(heir, description=replace(heir.description, recipe=msgspec.json.encode(recipe)))


def test_a_warm_start_inherits_a_range_that_does_not_bind_its_source_yet():
    bad = {LOG: ((90, 120),)}
    history = SkipHistory().with_skipped(bad, now_us=1, is_binding=False)
    heir = warm_started(history.contained_in(checkpoint({LOG: 200}), first_event_ts_us=0))
    assert history.inherited_by(heir) == {}
    assert history.with_skipped(bad, now_us=2).inherited_by(heir) == bad


def test_an_inherited_range_counts_if_any_job_skips_it_and_can_be_lifted():
    heir = warm_started({LOG: ((0, 200),)}, offsets_per_record=2)
    other = SkipHistory().with_skipped({LOG: ((90, 120),)}, now_us=1)
    assert other.inherited_by(heir) == {LOG: ((90, 100),)}
    assert other.with_lifted(other.liftable_at(heir), now_us=2).inherited_by(heir) == {}
