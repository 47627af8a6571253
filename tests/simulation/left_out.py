"""The records that a model has left out, which may be more than its checkpoints list.

Skipped records do not advance the event clock. If a checkpoint has passed some records of a later range of event times,
and that range is then lifted, the model stays without them (docs/design/removals.md#skipped-ranges).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.stream import offsets_of_times
from trilith.ps.store.removals.ranges import intersect_ranges, subtract_ranges, union_ranges
from trilith.ps.stream import EVENT_TIME

if TYPE_CHECKING:
    from trilith.ps.store.manifest import Manifest, Skips
    from trilith.ps.store.removals.skips import SkipHistory


class LeftOut:
    """Maps the ranges that a job lists to the exact sets of records that its model may lack."""

    def __init__(self) -> None:
        # Pairs of listed ranges, and the offsets that a lifted range had already kept out of that model.
        self._unlisted: list[tuple[Skips, Skips]] = []

    def on_resume(self, listed: Skips, _: SkipHistory, checkpoint: Manifest) -> None:
        """Record that a job may continue from a checkpoint with these ranges."""
        lifted = subtract_ranges(checkpoint.skips, listed)
        after_clock = {EVENT_TIME: ((checkpoint.event_ts_us + 1, 2**63),)}
        offsets = offsets_of_times(intersect_ranges(lifted, after_clock))

        for earlier in [{}, *self._unlisted_for(checkpoint.skips)]:
            for chain in checkpoint.shards:
                passed = {name: ((0, end),) for name, end in chain.positions.items()}
                kept_out = intersect_ranges(dict.fromkeys(passed, offsets), passed)
                unlisted = union_ranges(earlier, kept_out)
                if unlisted and (listed, unlisted) not in self._unlisted:
                    self._unlisted.append((listed, unlisted))

    def alternatives(self, listed: Skips) -> list[Skips]:
        """Return the ranges that a model with this list has left out, for each way in which the job has reached it."""
        return [listed, *(union_ranges(listed, more) for more in self._unlisted_for(listed))]

    def _unlisted_for(self, listed: Skips) -> list[Skips]:
        return [unlisted for ranges, unlisted in self._unlisted if ranges == listed]
