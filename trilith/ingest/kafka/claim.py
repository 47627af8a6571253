"""A joiner's claim to its share of an examples topic (docs/design/joiner.md#one-writer).

Joiner K commits its claim as the offset of partition K in a consumer group, and renews it while it runs. The
offset itself holds the claim, because some brokers drop an offset's metadata. No clocks are compared: a claim
is alive if it is seen to change.
"""

from __future__ import annotations

import logging
import struct
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.base.clock import SystemClock
from trilith.base.contexts import CloseOnExit
from trilith.ingest.errors import JoinStoreError, SinkError
from trilith.ingest.kafka.connection import import_kafka, make_client

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ingest.kafka.connection import KafkaTopic

logger = logging.getLogger(__name__)

_CALL_TIMEOUT_S = 30.0
# A claim that has not been renewed for _EXPIRY_S can be taken over.
_RENEW_S = 1.0
_EXPIRY_S = 15.0
# Kafka has no compare-and-swap. Of two simultaneous claims, the later has arrived after this time.
_SETTLE_S = 0.25
# Another part is reported as missing after this many renewals without one of its own.
_MISSING_RENEWALS = 60
# The fields of a Claim, packed into the 8 bytes of an offset.
_OFFSET = struct.Struct(">?HIB")


class Claim(NamedTuple):
    """A claim by one of `parts` joiners.

    has_written: Whether the joiner may have written examples. At the start, its saved state shows this.
    place: A hash of the joiner's state folder, which identifies the joiner.
    beat: A heartbeat counter, which cycles from 1 to 255 and is 0 once the joiner stops.
    """

    has_written: bool
    parts: int
    place: int
    beat: int = 1


class _ObservedClaim(NamedTuple):
    """Another part's latest claim, and this joiner's renewal count when it first saw that claim."""

    claim: Claim | None
    renewal: int


def joiners_group(examples: str) -> str:
    return f"trilith-{examples}-joiners"


def other_joiner_error(topic: str, joiner: str) -> JoinStoreError:
    return JoinStoreError(
        f"topic {topic} belongs to another joiner ({joiner}), whose examples this one would duplicate. Run "
        "each part once, with its folder, and set join.joiners so that the server runs none. To change "
        "the number of joiners, join into a new topic"
    )


class JoinerClaim(CloseOnExit):
    """The claim of joiner `part` to a topic with `partitions` partitions. A thread renews it until close()."""

    def __init__(self, topic: KafkaTopic, partitions: int, part: int, claim: Claim) -> None:
        """Acquire the claim. Raises JoinStoreError if another joiner writes the same examples."""
        self._topic = topic.topic
        self._partitions = partitions
        self._part = part
        self._claim = claim
        self._has_written = claim.has_written

        self._kafka = import_kafka()
        self._clock = SystemClock()
        group = joiners_group(topic.topic)
        self._group = make_client("Consumer", {**topic.consumer_settings(), "group.id": group})

        # Both the renewing thread and confirm() renew the claim. The lock keeps their renewals apart.
        self._lock = threading.Lock()
        self._stop = threading.Event()
        # Whether a claim was ever written or rejected. Until then the group is unavailable, and confirm() checks nothing.
        self._is_claimed = False
        # Until when no other joiner can take over. Minus infinity makes confirm() renew the claim before an append.
        self._safe_until_s = float("-inf")
        # The latest observed claim of each part.
        self._others: dict[int, _ObservedClaim] = {}
        self._renewals = 0

        self._thread = threading.Thread(target=self._keep_renewed, name="join-claim", daemon=True)
        try:
            self._acquire()
        except SinkError as error:
            logger.warning(
                "%s. A second joiner is detected only if it starts after the first example; allow access "
                "to consumer group %s",
                error,
                group,
            )
        except JoinStoreError:
            self._release()
            raise
        self._thread.start()

    def confirm(self) -> None:
        """Check that the claim still holds, before an append. Raises JoinStoreError, or SinkError if unknown."""
        if self._is_claimed and self._clock.monotonic_s() > self._safe_until_s:
            self._renew()
        self._has_written = True

    def close(self) -> None:
        self._stop.set()
        self._thread.join(_EXPIRY_S / 3)

    def _acquire(self) -> None:
        """Wait for rival claims to expire, write this claim, and check that no rival overwrote it."""
        rivals = self._rivals(self._read())
        end_s = self._clock.monotonic_s() + _EXPIRY_S
        if rivals:
            logger.info("waiting up to %g s for another joiner's claim to expire", _EXPIRY_S)
        while rivals and self._clock.monotonic_s() < end_s:
            self._stop.wait(_SETTLE_S)
            before = rivals
            rivals = self._rivals(self._read())
            for part, rival in rivals.items():
                # A claim that has changed belongs to a running joiner.
                if rival != before.get(part):
                    raise self._rejection(part, rival)

        expired = {part: rival._replace(beat=0) for part, rival in rivals.items()}
        self._write({**expired, self._part: self._claim})
        self._is_claimed = True
        self._stop.wait(_SETTLE_S)
        self._renew()

    def _renew(self) -> None:
        """Check for rivals, and write the next heartbeat. Raises JoinStoreError if there is one, or SinkError."""
        with self._lock:
            began_s = self._clock.monotonic_s()
            claims = self._read()
            rivals = self._rivals(claims)
            stored_claim = claims.get(self._part, self._claim)
            was_taken_over = self._is_claimed and stored_claim.place != self._claim.place
            if was_taken_over:
                # The other joiner may have written examples, even if it has stopped.
                rivals[self._part] = stored_claim
            if rivals:
                raise self._rejection(*rivals.popitem())

            self._renewals += 1
            beat = self._renewals % 255 + 1
            self._write(
                {self._part: self._claim._replace(has_written=self._has_written, beat=beat)}
            )
            # A rival waits for all of _EXPIRY_S, so half of it remains for an append that starts in time.
            self._safe_until_s = began_s + _EXPIRY_S / 2
            self._is_claimed = True
            self._report_missing_parts(claims)

    def _report_missing_parts(self, claims: Mapping[int, Claim]) -> None:
        """Warn once about each part whose claim has not changed for _MISSING_RENEWALS of this joiner's renewals."""
        for part in range(self._claim.parts):
            observed = self._others.get(part)
            if observed is None or observed.claim != claims.get(part):
                self._others[part] = _ObservedClaim(claims.get(part), self._renewals)
            elif self._renewals == observed.renewal + _MISSING_RENEWALS:
                logger.warning(
                    "joiner %d/%d is not running, so its share of the impressions waits; start it",
                    part + 1,
                    self._claim.parts,
                )

    def _keep_renewed(self) -> None:
        while not self._stop.wait(_RENEW_S):
            try:
                with suppress(SinkError):
                    self._renew()
            except JoinStoreError:
                self._safe_until_s = float("-inf")  # so that confirm() raises it
                self._is_claimed = True
        self._release()

    def _release(self) -> None:
        with suppress(SinkError):  # the claim expires instead
            stored_claim = self._read().get(self._part)
            if stored_claim is not None and stored_claim.place == self._claim.place:
                has_written = stored_claim.has_written or self._has_written
                self._write({self._part: stored_claim._replace(has_written=has_written, beat=0)})

    def _rivals(self, claims: Mapping[int, Claim]) -> dict[int, Claim]:
        """Return the conflicting claims of joiners that may be running, by part. The first matching case applies:

        1. A claim to another part, with the same number of joiners, is ignored.
        2. A claim with `has_written` raises JoinStoreError, unless it is to this joiner's part of the same number of
           joiners, and this joiner has written too.
        3. A claim from another state folder is a rival, unless its joiner has stopped.
        """
        rivals = {}
        for part, claim in claims.items():
            # With the same number of joiners, other parts have disjoint requests. Any other claim may overlap.
            is_same_layout = claim.parts == self._claim.parts
            if is_same_layout and part != self._part:
                continue

            # If this joiner has written before, the examples of a claim to the same part may be its own.
            may_be_resuming = is_same_layout and self._has_written
            if claim.has_written and not may_be_resuming:
                raise self._rejection(part, claim)
            is_running = claim.beat != 0
            if is_running and claim.place != self._claim.place:
                rivals[part] = claim
        return rivals

    def _rejection(self, part: int, claim: Claim) -> JoinStoreError:
        return other_joiner_error(self._topic, f"part {part + 1}/{claim.parts}")

    def _read(self) -> dict[int, Claim]:
        partitions = [self._kafka.TopicPartition(self._topic, n) for n in range(self._partitions)]
        return {
            entry.partition: Claim(*_OFFSET.unpack(entry.offset.to_bytes(_OFFSET.size)))
            for entry in self._call("committed", partitions, timeout=_CALL_TIMEOUT_S)
            # A negative offset means that no claim was committed.
            if entry.offset >= 0
        }

    def _write(self, claims: Mapping[int, Claim]) -> None:
        offsets = [
            self._kafka.TopicPartition(self._topic, part, int.from_bytes(_OFFSET.pack(*claim)))
            for part, claim in claims.items()
        ]
        self._call("commit", offsets=offsets, asynchronous=False)

    def _call(self, method: str, *arguments: object, **named: object) -> list[Any]:
        try:
            entries: list[Any] = getattr(self._group, method)(*arguments, **named)
            error = next((entry.error for entry in entries if entry.error is not None), None)
        except self._kafka.KafkaException as failure:
            error = failure.args[0]
        if error is not None:
            raise SinkError(f"cannot claim topic {self._topic}: {error.str()}")
        return entries
