"""Detection of impressions whose times are too far behind to be joined (docs/design/joiner.md#wrong-clocks)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.formatting import format_elapsed
from trilith.ingest.events_service.clock_evidence import ClockEvidence
from trilith.ingest.events_service.screening import UnusableRecords, missing_mask
from trilith.ingest.joiner.records import AFTER_ALL, BEFORE_ALL, event_times
from trilith.ingest.joiner.spec import REQUEST, TIME

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.ingest.events_service.stream_rules import JoinRules


class LiveTime:
    """An estimate of the event time that the joiner has reached, once feedback arrives with current times.

    An old event time alone proves nothing, because a backfill has old times in both streams. The joiner also waits for
    impressions that lag, unless their stream is idle.

    Thread-safe, because a race between appends only leaves a slightly earlier time.
    """

    def __init__(self, rules: JoinRules, now_us: int) -> None:
        self._rules = rules
        self._evidence = ClockEvidence(rules.windows_us) if rules.windows_us else None
        # The latest time at which feedback arrived with a current event time.
        self._live_us = BEFORE_ALL
        # When impressions last arrived, and the event time that their stream had reached with them.
        self._impressions_arrived_us = now_us
        self._impressions_reached_us = BEFORE_ALL

    def observe_append(self, stream: str, records: pa.RecordBatch, now_us: int) -> None:
        if stream == self._rules.impressions:
            times_us, has_time = event_times(records, now_us + self._rules.max_ahead_us)
            reached_us = self._reached_by_impressions_us(now_us)
            self._impressions_reached_us = int(times_us[has_time].max(initial=reached_us))
            self._impressions_arrived_us = now_us
        elif stream == self._rules.actions:
            times_us, has_time = event_times(records, AFTER_ALL)
            is_current = has_time & (times_us >= now_us - self._rules.max_ahead_us)
            if (is_current & ~missing_mask(records, REQUEST)).any():
                self._live_us = now_us
            if self._evidence is not None:
                self._evidence.observe_actions(records, now_us)

    def screen_impressions(
        self, stream: str, records: pa.RecordBatch, now_us: int
    ) -> list[UnusableRecords]:
        """Find the impressions that the joiner would drop, or whose feedback would miss its window."""
        if stream != self._rules.impressions:
            return []
        misdated = []
        if self._evidence is not None:
            self._evidence.observe_impressions(records, now_us)
            misdated = self._evidence.find_misdated_impressions(records, now_us)
        return misdated + self._find_stale_impressions(records, now_us)

    def _reached_by_impressions_us(self, now_us: int) -> int:
        """Return the event time that the stream of impressions has reached. An idle stream follows the feedback."""
        is_idle = now_us - self._impressions_arrived_us >= self._rules.idle_us
        return max(self._impressions_reached_us, self._live_us if is_idle else BEFORE_ALL)

    def _find_stale_impressions(
        self, records: pa.RecordBatch, now_us: int
    ) -> list[UnusableRecords]:
        reached_us = min(self._live_us, self._reached_by_impressions_us(now_us))
        times_us, has_time = event_times(records, AFTER_ALL)
        is_stale = has_time & (times_us < reached_us - self._rules.max_behind_us)
        if not is_stale.any():
            return []

        time_us = int(times_us[is_stale.argmax()])
        reason = (
            f"{TIME} {time_us} is {format_elapsed((reached_us - time_us) / 1e6)} behind the time that the "
            "joiner has reached, so it would drop the impression. If the sender lags, raise join.remember "
            "above that delay; otherwise, correct the sender's clock or time zone"
        )
        return [UnusableRecords(is_stale, reason)]
