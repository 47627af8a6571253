"""The streams that a job reads from its events service, and the fields that their records need."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.model.event_time import EventTimeSpec


@dataclass(frozen=True, slots=True)
class SourceRules:
    """The stream that the job trains on.

    required: a record needs a value in one of these columns, such as the labels. Empty: it needs none.
    features: the columns that features read.
    columns: all columns that the job reads.
    event_time: None if the job has no time column.
    """

    stream: str
    required: tuple[str, ...]
    features: frozenset[str]
    columns: frozenset[str]
    event_time: EventTimeSpec | None


@dataclass(frozen=True, slots=True)
class JoinRules:
    """The two streams that the job joins.

    label_actions: the actions that labels count.
    other_actions: further actions, which are stored unchecked.
    item: how the job's servers identify the items of impressions. None: other programs write the impressions.
    max_ahead_us: how far an event time may be ahead of the clock.
    """

    impressions: str
    actions: str
    label_actions: frozenset[str]
    other_actions: frozenset[str]
    item: Literal["id", "position"] | None
    max_ahead_us: int


@dataclass(frozen=True, slots=True)
class Unjoined:
    """A stream of feedback that the job does not join. It is rejected until another job's joiner has run on the same folder.

    joiner_state: the name of the subfolder that such a joiner creates.
    """

    stream: str
    reason: str
    joiner_state: str


@dataclass(frozen=True, slots=True)
class StreamRules:
    """The rules of all streams of one job.

    other_streams: streams that other programs read.
    misplaced: for each stream that the job reads from somewhere else than this service, the reason and the fix.
    """

    source: SourceRules | None = None
    join: JoinRules | None = None
    other_streams: frozenset[str] = frozenset()
    misplaced: Mapping[str, str] = field(default_factory=dict)
    unjoined: Unjoined | None = None

    @property
    def read(self) -> list[str]:
        """The streams that the job reads."""
        joined = [] if self.join is None else [self.join.actions, self.join.impressions]
        return joined if self.source is None else [*joined, self.source.stream]
