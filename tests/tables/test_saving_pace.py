"""A loop's steps pace the checkpoints as a worker's training time does."""

from __future__ import annotations

import pytest

from trilith.cluster.coordinator.checkpointing.saving_budget import LIVE_PACE, SavingBudget


@pytest.mark.parametrize(("last_step_s", "saved_s"), [(0, 10), (5, 15), (60, 40)])
def test_a_large_checkpoint_delays_the_next_only_while_the_loop_steps(last_step_s, saved_s):
    budget = SavingBudget(LIVE_PACE)
    budget.spend(200 << 20, began_s=0.0)

    def is_allowed(now_s):
        budget.record_loop_step(min(now_s, last_step_s), now_s)
        return budget.allows_checkpoint((), now_s)

    assert next(filter(is_allowed, range(60))) == saved_s
