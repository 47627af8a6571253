"""Give distinct numbers to the new items of workers that take turns.

A feed finds new items to explore in the table @arrivals. Each new item takes the next number from a shared counter,
and that number selects a row of limited capacity. Workers that read the counter at the same time would overfill one
row, and the items that do not fit would never be explored.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.recommender.exposure import ARRIVALS, OUTCOMES, PAGE_ITEMS, item_arrival_count
from trilith.ps.messages import StateUpdate
from trilith.worker.pacing.turn_client import TurnTakingClient

if TYPE_CHECKING:
    from trilith.model.recommender.exposure import Exposure
    from trilith.ps.client import RoutingClient
    from trilith.worker.pacing.turn_client import StateUpdates


def number_arrivals_in_turn(client: RoutingClient, exposure: Exposure | None) -> None:
    """Install a hook in `client` that waits for all earlier batches, and then renumbers a push's new items."""
    if exposure is None or not isinstance(client, TurnTakingClient):
        return

    def renumber(updates: StateUpdates) -> StateUpdates:
        arrivals = updates.get(ARRIVALS)
        # Renumbering must wait for the other workers, so skip it if their new items fit into a row's PAGE_ITEMS spare
        # places. Assume that each of those workers has as many new items as this batch.
        if arrivals is None or len(arrivals.fids) * (client.workers - 1) <= PAGE_ITEMS:
            return updates
        client.wait_for_others()
        counter = client.pull({OUTCOMES: exposure.global_counter_keys[1:]})[OUTCOMES]
        numbers = item_arrival_count(counter) + np.arange(len(arrivals.fids))
        keys = exposure.page_keys(numbers // PAGE_ITEMS)
        return {**updates, ARRIVALS: StateUpdate(keys, arrivals.rows)}

    client.revise = renumber
