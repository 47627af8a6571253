"""Assignment of actions to impressions, which counts the outcome of each action once (docs/design/joiner.md#balance).

An action is *matched* once it has met its impression within its label's window. It is *late* if no record can carry
its label any more, and *alone* if no impression has come for it. Until one of these is certain, the action waits, and
has a *ticket*: a positive number under which the store saves it. A restart thus knows which actions still wait.

An orphan is an entry with actions but no impression. It keeps even its counted actions until their impression would be
too late, because they still label it.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from trilith.ingest.joiner.chains import NO_ENTRY
from trilith.ingest.joiner.entries import ENDED, NOT_SHOWN, WAITING, WRITTEN
from trilith.ingest.joiner.records import AFTER_ALL, BEFORE_ALL, TicketedActions
from trilith.ingest.kernels.joining import NEVER

if TYPE_CHECKING:
    from trilith.base.arrays import I32, I64, Bool
    from trilith.ingest.joiner.chains import ImpressionChains
    from trilith.ingest.joiner.entries import JoinEntries
    from trilith.ingest.joiner.records import JoinCounts, NewActions
    from trilith.ingest.joiner.spec import JoinSpec
    from trilith.ingest.joiner.written_keys import WrittenKeys

# These stand in for the ticket of an action that is counted, and of one that has just been read.
COUNTED = 0
UNSAVED = -1
# The label of a saved action whose label the job no longer has.
REMOVED_LABEL = 252


@dataclass(slots=True)
class ActionChanges:
    """The changes to the saved actions.

    counted: The actions that were counted, and that the table keeps.
    waiting: The actions that got a ticket. settled: The tickets of the actions that no longer wait.
    """

    counted: list[NewActions] = field(default_factory=list)
    waiting: list[TicketedActions] = field(default_factory=list)
    settled: list[I64] = field(default_factory=list)


class ActionMatcher:
    """Attaches actions to the entries of a join table. Not thread-safe."""

    def __init__(
        self,
        spec: JoinSpec,
        table: JoinEntries,
        chains: ImpressionChains,
        written_keys: WrittenKeys,
        counts: JoinCounts,
    ) -> None:
        self._spec = spec
        self._table = table
        self._chains = chains
        self._written_keys = written_keys
        self._counts = counts
        self._changes = ActionChanges()
        self._next_ticket = 1
        # The latest impression that had an action with a much earlier time. An action cannot precede its impression,
        # so the stream of actions has in fact reached this time.
        self.reached_us = BEFORE_ALL

        windows_us = np.array([label.window_us for label in spec.labels])
        self._windows_us = np.minimum(windows_us, spec.close_delay_us)
        self._is_deferred = np.array([label.is_deferred for label in spec.labels])
        # For each label, whether a correction can include an action that arrived too late for the original example.
        # Such an action gets a later time, so the label must not depend on the exact time.
        self._is_timeless = np.array(
            [
                label.keep == "occurred"
                and not label.delay
                and label.window_us > (spec.write_delay_us or 0)
                for label in spec.labels
            ]
        )

    def take_changes(self) -> ActionChanges:
        """Return the changes since the last call."""
        changes = self._changes
        self._changes = ActionChanges()
        return changes

    def restore_waiting(self, actions: TicketedActions, watermark_us: int) -> None:
        """Restore saved actions that have tickets."""
        self._counts.actions_waiting += len(actions.tickets)
        self._next_ticket = max(self._next_ticket, int(actions.tickets.max(initial=0)) + 1)

        is_removed = actions.labels == REMOVED_LABEL
        self._counts.unusable_actions += int(np.count_nonzero(is_removed))
        self._settle(actions.tickets[is_removed])
        self.attach(actions.filter(~is_removed), watermark_us)

    def reassign(self, entries: I32, watermark_us: int) -> I32:
        """Assign the actions of these entries again, after impressions were added. Return the actions' new entries."""
        entries = entries[self._table.has_actions(entries)]
        if not len(entries):
            return entries
        return self.attach(self._table.remove_actions(np.unique(entries)), watermark_us)

    def attach(self, actions: TicketedActions, watermark_us: int) -> I32:
        """Give actions to their impressions, or keep them until one arrives. Return the entries that got any."""
        table = self._table
        entries = self._choose_entries(actions)
        is_shown = table.shown_us[entries] != NOT_SHOWN
        # These masks select only actions that have an impression, and that are not counted yet.
        has_met = is_shown & (actions.tickets != COUNTED)
        actions, is_stale = self._correct_early_times(actions, entries, has_met)
        window_ends_us = table.shown_us[entries] + self._windows_us[actions.labels]
        is_in_window = has_met & (actions.times_us <= window_ends_us)
        actions, is_late = self._find_late_actions(actions, entries, has_met)

        is_late |= is_stale
        is_matched = is_in_window & ~is_late
        self._counts.actions_late += int(np.count_nonzero(is_late))
        self._counts.actions_matched += int(np.count_nonzero(is_matched))

        # With `late_us`, a late action sets no label, but updates statistics until its entry has ended.
        is_dropped = is_late
        if self._spec.late_us:
            is_dropped = is_stale | (is_late & (table.phase[entries] == ENDED))
        actions = self._update_tickets(actions, is_late | is_matched, is_dropped)

        actions = actions.filter(~is_dropped)
        entries = entries[~is_dropped]
        table.add_actions(
            entries, actions.labels, actions.values, actions.times_us, actions.tickets
        )
        is_orphan = ~is_shown[~is_dropped]
        if is_orphan.any():
            self._schedule_orphans(entries[is_orphan], actions.filter(is_orphan), watermark_us)
        return entries

    def _choose_entries(self, actions: TicketedActions) -> I32:
        """Return the entry of each action: the latest impression before it, unless that is too long ago."""
        table = self._table
        chains = self._chains
        entries, successors = chains.locate(actions.keys, actions.times_us)
        shown_us = table.shown_us[entries]
        delays_us = np.where(shown_us == NOT_SHOWN, 0, actions.times_us - shown_us)

        # An action beyond the reach of the latest impression may belong to one that has yet to arrive.
        is_beyond = delays_us > self._spec.keep_delay_us
        is_latest = successors == NO_ENTRY
        if is_latest.all() and not is_beyond.any():
            return entries

        lacks_head = is_beyond & is_latest
        if lacks_head.any():
            heads, inverse = np.unique(entries[lacks_head], return_inverse=True)
            successors[lacks_head] = chains.vacate(heads)[inverse]
        awaits_next = is_beyond & (table.shown_us[successors] == NOT_SHOWN)

        # An action just before the next impression belongs to it, if it cannot label the previous one.
        is_near_next = chains.distances_us(successors, actions.times_us) <= self._spec.retry_us
        precedes_next = is_near_next & (delays_us > self._windows_us[actions.labels])
        return np.where(awaits_next | precedes_next, successors, entries)

    def _correct_early_times(
        self, actions: TicketedActions, entries: I32, among: Bool
    ) -> tuple[TicketedActions, Bool]:
        """Handle the actions that clearly precede their impression, within the mask `among`.

        Return the actions, and a mask of those that belong to an earlier impression, which the table has dropped. The
        others have a wrong clock, and count as immediate.
        """
        spec = self._spec
        shown_us = self._table.shown_us[entries]
        is_early = among & (actions.times_us + spec.retry_us < shown_us)
        is_stale = np.zeros(len(entries), np.bool_)
        if not is_early.any():
            return actions, is_stale

        times_us = actions.times_us[is_early]
        is_stale[is_early] = self._written_keys.contains_between(
            actions.keys[is_early, 0], times_us - spec.keep_delay_us - spec.remember_us, times_us
        )
        self.reached_us = int(shown_us[is_early & ~is_stale].max(initial=self.reached_us))

        # Labels and the store consider only the actions from `remember_us` before an impression on.
        is_far = is_early & (actions.times_us + spec.remember_us < shown_us)
        return actions._replace(times_us=np.where(is_far, shown_us, actions.times_us)), is_stale

    def _find_late_actions(
        self, actions: TicketedActions, entries: I32, among: Bool
    ) -> tuple[TicketedActions, Bool]:
        """Return the actions, and a mask of those within `among` whose label no record can carry any more."""
        table = self._table
        spec = self._spec
        phases = table.phase[entries]

        # An action is late once the example is written, unless a correction can follow, or the label is deferred and
        # its bit in `reported` is not set yet.
        final_phase = ENDED if spec.emits_corrections else WRITTEN
        is_late = among & (phases >= final_phase)
        if self._is_deferred.any():
            is_label_unwritten = ((table.reported[entries] >> actions.labels) & 1) == 0
            is_open = (phases == WRITTEN) & is_label_unwritten
            is_late &= ~(is_open & self._is_deferred[actions.labels])

        if spec.emits_corrections and spec.first_us is not None:
            # An action may occur within the first window (`first_us`), but arrive after the example was written. Move
            # the action's time to just after that window, so that the correcting example includes the action.
            first_end_us = table.shown_us[entries] + spec.first_us
            is_missed = among & (phases == WRITTEN) & (actions.times_us <= first_end_us)
            # If moving the action would change its label, it is late instead.
            is_late |= is_missed & ~self._is_timeless[actions.labels]
            times_us = np.where(is_missed, first_end_us + 1, actions.times_us)
            actions = actions._replace(times_us=times_us)
        return actions, is_late

    def _update_tickets(
        self, actions: TicketedActions, is_counted: Bool, is_dropped: Bool
    ) -> TicketedActions:
        """End the wait of the actions that were just counted, and give the other new actions tickets."""
        self._settle(actions.tickets[is_counted])
        self._keep_counted(actions, is_counted & ~is_dropped)
        tickets = np.where(is_counted, COUNTED, actions.tickets)
        actions = actions._replace(tickets=tickets)

        is_unsaved = tickets == UNSAVED
        count = int(np.count_nonzero(is_unsaved))
        if count:
            tickets[is_unsaved] = self._next_ticket + np.arange(count)
            self._next_ticket += count
            self._counts.actions_waiting += count
            self._changes.waiting.append(actions.filter(is_unsaved))
        return actions

    def _settle(self, tickets: I64) -> None:
        tickets = tickets[tickets > COUNTED]
        if len(tickets):
            self._counts.actions_waiting -= len(tickets)
            self._changes.settled.append(tickets)

    def _keep_counted(self, actions: TicketedActions, mask: Bool) -> None:
        if mask.any():
            self._changes.counted.append(actions.without_tickets().filter(mask))

    def finish(self, entries: I32) -> None:
        """Count the actions that still wait in impressions which are ending. They are outside their windows."""
        if not self._counts.actions_waiting:
            return
        table = self._table
        numbers, actions, _ = table.list_actions(entries[table.has_actions(entries)])
        self._counts.actions_late += int(np.count_nonzero(actions.tickets != COUNTED))
        self._settle(actions.tickets)
        table.set_tickets(numbers, COUNTED)

    def _schedule_orphans(self, entries: I32, actions: TicketedActions, watermark_us: int) -> None:
        table = self._table
        due_us = self._wait_ends_us(entries, actions)
        # An action that is overdue on arrival may have a wrong clock, so its impression may still be on its way.
        grace_end_us = min(watermark_us + self._spec.retry_us, AFTER_ALL)
        due_us[due_us <= watermark_us] = grace_end_us

        # An entry's earliest action must set its due time. Sort that action last, because the last write wins.
        order = np.argsort(-due_us, kind="stable")
        entries = entries[order]
        table.phase[entries] = WAITING
        table.set_due(entries, np.minimum(table.due_us[entries], due_us[order]))

    def _wait_ends_us(self, entries: I32, actions: TicketedActions) -> I64:
        """Return when each action of an orphan is counted, or for a counted action, when it may be dropped."""
        spec = self._spec
        # After an earlier impression, an action is most likely just late, and the status should soon say so.
        has_predecessor = self._table.previous_us[entries] != NOT_SHOWN
        waits_us = np.where(has_predecessor, spec.retry_us, spec.remember_us)
        waits_us[actions.tickets == COUNTED] = spec.keep_delay_us + spec.remember_us
        ends_us: I64 = actions.times_us + waits_us
        return ends_us

    def _postpone_ancient_orphans(self, entries: I32, watermark_us: int, newest_us: int) -> I32:
        """Postpone the orphans with a waiting action that is already too old to be kept, and return the other entries.

        Their actions may have a clock that is far behind, and impressions that are still on their way. The phase
        WRITTEN marks an orphan that was due before.
        """
        table = self._table
        spec = self._spec
        _, actions, owners = table.list_actions(entries)
        is_ancient = actions.times_us + spec.keep_delay_us + spec.remember_us <= watermark_us
        is_postponed = np.zeros(len(entries), np.bool_)
        is_postponed[owners[is_ancient & (actions.tickets != COUNTED)]] = True
        is_postponed &= table.phase[entries] == WAITING
        table.phase[entries] = WRITTEN

        postponed = entries[is_postponed]
        wait_us = min(spec.keep_delay_us, spec.remember_us)
        due_us = min(max(watermark_us, newest_us) + wait_us, AFTER_ALL)
        table.set_due(postponed, np.full(len(postponed), due_us))
        return entries[~is_postponed]

    def expire_orphans(
        self, entries: I32, watermark_us: int, target_us: int, newest_us: int
    ) -> None:
        """Count the actions of due orphans that have waited long enough, and reschedule or end the orphans.

        target_us: The time that the streams have reached. A step of bounded size may leave the watermark before it,
            which must not hide that an action's clock is far behind.
        newest_us: The latest event time in any stream.
        """
        table = self._table
        spec = self._spec
        if target_us < AFTER_ALL:
            entries = self._postpone_ancient_orphans(entries, target_us, newest_us)
        numbers, actions, owners = table.list_actions(entries)
        wait_ends_us = self._wait_ends_us(entries[owners], actions)
        is_waiting = actions.tickets != COUNTED
        is_due = is_waiting & (wait_ends_us <= watermark_us)

        has_predecessor = table.previous_us[entries[owners]] != NOT_SHOWN
        self._counts.actions_late += int(np.count_nonzero(is_due & has_predecessor))
        self._counts.actions_alone += int(np.count_nonzero(is_due & ~has_predecessor))
        self._settle(actions.tickets[is_due])
        self._keep_counted(actions, is_due)
        table.set_tickets(numbers[is_due], COUNTED)

        # An orphan ends once even an impression with the time of its latest action would be too late. A vacant head
        # must also outlive its predecessor, which only it can find.
        _, latest_us = table.count_actions(entries)
        latest_us = np.maximum(latest_us, table.previous_us[entries])
        due_us = latest_us + spec.keep_delay_us + spec.remember_us
        is_waiting &= ~is_due
        np.minimum.at(due_us, owners[is_waiting], wait_ends_us[is_waiting])

        has_ended = due_us <= watermark_us
        table.phase[entries[has_ended]] = ENDED
        table.set_due(entries, np.where(has_ended, NEVER, due_us))
