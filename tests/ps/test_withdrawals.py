"""The set of withdrawn items, and its file in a store."""

import numpy as np
import pytest

from trilith.base.errors import CorruptFileError
from trilith.ps.store.opening import open_location
from trilith.ps.store.verify import verify_store
from trilith.ps.store.withdrawals import read_withdrawals, write_withdrawals
from trilith.ps.withdrawals import Cause, ServedWithdrawals, WithdrawalChange, Withdrawals


def withdrawn(*items):
    return Withdrawals().apply([WithdrawalChange.withdraw(np.array(items))])


def test_random_changes_match_a_dict():
    rng, items = np.random.default_rng(1), np.arange(12)
    withdrawals, expected = Withdrawals(), {}
    for _ in range(300):
        cause, size, before = Cause(rng.integers(3)), rng.integers(5), dict(expected)
        changed, states = rng.choice(items, size), rng.random(size) < 0.5
        times = np.sort(rng.integers(0, 9, size)) * (cause == Cause.UNAVAILABLE)
        for item, state, time in zip(changed, states, times, strict=True):
            if time >= expected.get((cause, item), 0):
                expected[cause, item] = time
                if not state:
                    del expected[cause, item]
        version = withdrawals.version
        withdrawals = withdrawals.apply([WithdrawalChange(cause.keys(changed), states, times)])
        assert withdrawals.version == version + (expected != before)
        always = {item for cause, item in expected if cause != Cause.UNAVAILABLE}
        assert set(items[withdrawals.contains(items)]) == always
        since = [expected.get((Cause.UNAVAILABLE, item), -1) for item in items]
        assert withdrawals.unavailable_since_us(items).tolist() == since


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
