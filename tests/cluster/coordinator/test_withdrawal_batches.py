"""A long list of withdrawals is not saved again for every update of an item that is in stock."""

from unittest.mock import Mock

import numpy as np
import pytest

from tests.simulation.environment import simulation
from trilith.base.errors import JobBusyError
from trilith.cluster.coordinator.publishing.withdrawals import WithdrawalList
from trilith.ps.withdrawals import Cause, WithdrawalChange


def test_only_updates_that_reverse_nothing_wait_for_a_batch():
    def update(items, time_us, is_sold_out=False):
        items, times_us = np.array(items), np.full(len(items), time_us)
        relisted = WithdrawalChange(Cause.UNLISTED.keys(items), False, time_us, only_reverses=True)
        stock = WithdrawalChange(Cause.UNAVAILABLE.keys(items), is_sold_out, times_us)
        withdrawals.change([relisted, stock], wait=False)

    def entry(item):
        return withdrawals.current.is_withdrawn[item], withdrawals.current.times_us[item]

    with simulation(0) as scheduler:
        job = Mock()
        job.lifecycle.stopped = Mock(wait=scheduler.sleep, is_set=lambda: False)
        save = job.store.save_withdrawals = Mock(wraps=lambda changed: changed)
        withdrawals = WithdrawalList(job)
        update(range(5_000), 1)
        for item in range(100):
            update([item], 2)
        scheduler.sleep(0.6)
        assert (save.call_count, entry(0), entry(99)) == (2, (False, 2), (False, 2))

        update([0, 1], 3)
        update([0], 3, is_sold_out=True)
        assert (entry(0), entry(1)) == ((True, 3), (False, 3))
        update([0], 4)
        assert entry(0) == (False, 4)

        save.side_effect = JobBusyError("the disk is full")
        update([0], 5)
        scheduler.sleep(2)
        with pytest.raises(JobBusyError):
            update([1], 5)
        save.side_effect = None
        scheduler.sleep(2)
        assert entry(0) == (False, 5)
