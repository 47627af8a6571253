"""The streams that a job reads from its events service, and the fields that their records need.

A catalog update is a record that sets an item's attributes and is no example. An outside event is a user's event in a
feed that belongs to no request.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.assembly.catalog_updates import UpdateRule
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.model.labeling.event_weights import EventWeights


@dataclass(frozen=True, slots=True)
class SourceRules:
    """The requirements for records of the stream that the job trains on.

    required: A record needs a value in one of these columns, such as the labels. May be empty.
    features: The columns that features read.
    columns: All columns that the job reads. events: The reader of a feed's outside events.
    """

    stream: str
    required: tuple[str, ...]
    features: frozenset[str]
    columns: frozenset[str]
    event_time: EventTimeSpec | None
    events: EventWeights | None = None


@dataclass(frozen=True, slots=True)
class JoinRules:
    """The requirements for records of the two streams that the job joins.

    label_actions: The actions that labels count.
    other_actions: Further actions, which are stored unchecked.
    item: How the job's servers identify items. None if other programs write the impressions.
    max_ahead_us: How far an event time may be ahead of the clock. events: As in SourceRules.
    max_behind_us: How far an impression may be behind the feedback before the service rejects it.
    read_fields: The fields that the job reads, or that it lists for other readers.
    """

    impressions: str
    actions: str
    examples: str
    label_actions: frozenset[str]
    other_actions: frozenset[str]
    item: Literal["id", "position"] | None
    max_ahead_us: int
    max_behind_us: int
    read_fields: frozenset[str]
    events: EventWeights | None = None


@dataclass(frozen=True, slots=True)
class FieldRules:
    """The fields that have an effect in the stream to which an application sends its records.

    attributes: The columns of the recommended items' attributes. updates: The test for catalog updates.
    events: The reader of a recommender's events.
    """

    stream: str
    known: frozenset[str]
    attributes: frozenset[str]
    updates: UpdateRule | None
    events: EventWeights | None


@dataclass(frozen=True, slots=True)
class UnjoinedStream:
    """A stream of user feedback that this job does not join with impressions.

    Appends to the stream are rejected, unless another job joins it and keeps state in `joiner_state`.
    """

    stream: str
    reason: str
    joiner_state: str


@dataclass(frozen=True, slots=True)
class StreamRules:
    """The validation rules for all streams of one job.

    other_streams: Streams that other programs read.
    misplaced: The error message for each stream that the job reads from elsewhere, such as from Kafka.
    updates: The test for catalog updates, which the source's stream and the actions accept.
    """

    source: SourceRules | None = None
    join: JoinRules | None = None
    other_streams: frozenset[str] = frozenset()
    misplaced: Mapping[str, str] = field(default_factory=dict)
    unjoined: UnjoinedStream | None = None
    updates: UpdateRule | None = None
    fields: FieldRules | None = None

    @property
    def consumed_streams(self) -> list[str]:
        """The streams that the job reads."""
        joined = [] if self.join is None else [self.join.actions, self.join.impressions]
        return joined if self.source is None else [*joined, self.source.stream]
