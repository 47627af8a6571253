"""The set of withdrawn items, and its file in a store."""

import numpy as np
import pytest

from trilith.base.errors import CorruptFileError
from trilith.ps.store.formats.envelope import FileKind
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.verify import verify_store
from trilith.ps.store.records.versioned import VersionedRecord
from trilith.ps.store.records.withdrawals import read_withdrawals, write_withdrawals
from trilith.ps.withdrawals import Cause, ServedWithdrawals, WithdrawalChange, Withdrawals


def withdrawn(*items):
    return Withdrawals().apply([WithdrawalChange.withdraw(np.array(items))])


def test_random_changes_match_a_dict(tmp_path):
    rng, items = np.random.default_rng(1), np.arange(12)
    withdrawals, expected = Withdrawals(), {}
    for step in range(300):
        cause, size, before = Cause(rng.integers(3)), rng.integers(5), dict(expected)
        changed, states = rng.choice(items, size), rng.random(size) < 0.5
        times = rng.integers(0, 9, size) + step // 10
        for item, state, time in zip(changed, states, times, strict=True):
            if time >= expected.get((cause, item), (False, -1))[1]:
                expected[cause, item] = state, time
        version = withdrawals.version
        withdrawals = withdrawals.apply([WithdrawalChange(cause.keys(changed), states, times)])
        assert withdrawals.version == version + (expected != before)
        if step % 50 == 49:
            write_withdrawals(location := open_location(str(tmp_path)), withdrawals, term=0)
            withdrawals = read_withdrawals(location)
        active = [key for key, (state, _) in expected.items() if state]
        always = {item for cause, item in active if cause != Cause.UNAVAILABLE}
        assert set(items[withdrawals.contains(items)]) == always
        entries = [expected.get((cause, item), (False, -1)) for item in items]
        assert [*zip(*withdrawals.look_up(cause.keys(items)), strict=True)] == entries


def test_a_change_without_a_time_outranks_retries_of_earlier_changes():
    first = WithdrawalChange.withdraw(items := np.array([1]), 99)
    assert not len(Withdrawals().apply([first, WithdrawalChange.restore(items), first]).items)


@pytest.mark.parametrize(("now_us", "expected_us"), [(50, 100), (500, 500)])
def test_a_change_without_a_time_gets_the_current_one_unless_that_is_behind(now_us, expected_us):
    first = WithdrawalChange.withdraw(np.array([1]), 99)
    restoration = WithdrawalChange(first.keys, is_withdrawn=False, now_us=now_us)
    restored = Withdrawals().apply([first, restoration])
    assert (restored.items.tolist(), restored.times_us.tolist()) == ([], [expected_us])


def test_only_the_oldest_ended_withdrawals_are_dropped(monkeypatch):
    monkeypatch.setattr("trilith.ps.withdrawals._MAX_ENDED", 2)
    keys = Cause.UNAVAILABLE.keys(np.arange(3))
    withdrawals = withdrawn(5, 6, 7).apply([WithdrawalChange(keys, False, np.array([9, 7, 8]))])
    assert withdrawals.restocked_items().tolist() == [0, 2]
    assert withdrawals.items.tolist() == [5, 6, 7]


def test_files_and_pickles_without_ended_withdrawals_open(tmp_path):
    location = open_location(str(tmp_path))
    keys, times = np.array([3, 1 << 48 | 4, 2 << 48 | 5]), np.array([0, 0, 77])
    record = VersionedRecord("withdrawals", FileKind.WITHDRAWALS)
    record.write(location, [keys.tobytes(), times.tobytes()], 6, term=0)
    for opened in read_withdrawals(location), Withdrawals(keys, times, 6):
        assert (opened.items.tolist(), opened.version) == ([3, 4], 6)
        assert np.array_equal(opened.look_up(keys), [[True] * 3, times])


def test_a_late_write_of_a_replaced_coordinator_has_no_effect(tmp_path):
    location, served = open_location(str(tmp_path)), ServedWithdrawals()
    first = write_withdrawals(location, withdrawn(1), term=1)
    second = write_withdrawals(location, withdrawn(1, 2), term=2)
    assert len(location.list("withdrawals")) == 1
    late = write_withdrawals(location, first.apply([WithdrawalChange.restore(first.items)]), term=1)
    assert read_withdrawals(location).items.tolist() == [1, 2]
    assert [served.update(second), served.update(late)] == [True, False]


def test_a_corrupt_file_is_an_error_rather_than_an_empty_list(tmp_path):
    location = open_location(str(tmp_path))
    write_withdrawals(location, withdrawn(1), term=1)
    [path] = (tmp_path / "withdrawals").iterdir()
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(CorruptFileError, match="repeat the withdrawals"):
        read_withdrawals(location)
    assert [tmp_path / problem.name for problem in verify_store(location).problems] == [path]
