"""Bring serving processes up to date, by sending each the parts of the served state that it lacks.

A new process lacks everything, so its start needs no other protocol.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.process_channel import MOST_FILES, SharedPayload
from trilith.serving.multiprocess.process_messages import (
    OWN_MODEL,
    RemoveModel,
    ServedSet,
    SharedSegments,
)
from trilith.serving.multiprocess.shared_model import describe_shared_shards

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.process_channel import ProcessChannel
    from trilith.ps.deletions import Deletions
    from trilith.ps.withdrawals import Withdrawals
    from trilith.serving.multiprocess.process_messages import Orders, Routing
    from trilith.serving.replica.shard_set import ShardSet


@dataclass(frozen=True, slots=True)
class ServedState:
    """The state that all serving processes of a replica should have.

    models: The AddModel message of each model besides the job's own, by key.
    weights: The newest version of each model that has loaded its own weights, by key.
    """

    withdrawals: Withdrawals
    deletions: Deletions
    routing: Routing
    models: Mapping[int, SharedPayload]
    weights: Mapping[int, ShardSet]


@dataclass(slots=True)
class _SentWeights:
    """The last shards of one model that a process was sent, and the numbers of the memory segments that it has."""

    shards: ShardSet | None = None
    segments: set[int] = field(default_factory=set)


@dataclass(slots=True)
class SentState:
    """The record of the messages that one process has been sent.

    latest: The last message of each type that replaces its predecessor. models: The other models' keys.
    """

    latest: dict[type, object] = field(default_factory=dict)
    models: set[int] = field(default_factory=set)
    weights: dict[int, _SentWeights] = field(default_factory=dict)
    orders: Orders | None = None

    def shards_of(self, key: int) -> ShardSet | None:
        return self.weights[key].shards if key in self.weights else None


class _Version(NamedTuple):
    """A serialized ServedSet message, and the descriptor of each of its memory segments, by segment number."""

    payload: SharedPayload
    files: Mapping[int, int]


class StateSender:
    """Sends one state to several processes. It serializes each model version only once, so they share its layers."""

    def __init__(self, state: ServedState, recipients: Sequence[SentState]) -> None:
        self._state = state
        self._recipients = recipients
        self._versions: dict[int, _Version] = {}

    def try_send(self, channel: ProcessChannel, sent: SentState, orders: Orders) -> bool:
        """Send a recipient its changes without blocking, and then its orders. Return False if some are left."""
        try:
            self._send_changes(channel, sent)
            if orders != sent.orders:
                _send(channel, orders)
                sent.orders = orders
        except OSError:  # the channel is full or closed, or this process is short of files
            return False
        return True

    def _send_changes(self, channel: ProcessChannel, sent: SentState) -> None:
        state = self._state
        # These go first, so that no process serves a version without them.
        for message in (state.withdrawals, state.deletions, state.routing):
            if sent.latest.get(type(message)) is not message:
                _send(channel, message)
                sent.latest[type(message)] = message

        self._send_weights(channel, sent, OWN_MODEL)
        for key, add_model in state.models.items():
            if key not in sent.models:
                _send(channel, add_model)
                sent.models.add(key)
            self._send_weights(channel, sent, key)

        for key in sent.models - state.models.keys():
            _send(channel, RemoveModel(key))
            sent.models.remove(key)
            sent.weights.pop(key, None)

    def _send_weights(self, channel: ProcessChannel, sent: SentState, key: int) -> None:
        newest = self._state.weights.get(key)
        if newest is None or newest is sent.shards_of(key):
            return
        payload, files = self._serialize(key, newest)
        weights = sent.weights.setdefault(key, _SentWeights())

        unsent = [number for number in files if number not in weights.segments]
        for start in range(0, len(unsent), MOST_FILES):
            numbers = unsent[start : start + MOST_FILES]
            _send(channel, SharedSegments(key, numbers), [files[number] for number in numbers])
            weights.segments.update(numbers)

        _send(channel, payload)
        # The process unmaps the segments that this version does not use.
        weights.segments &= files.keys()
        weights.shards = newest

    def _serialize(self, key: int, newest: ShardSet) -> _Version:
        if key not in self._versions:
            known = [recipient.shards_of(key) for recipient in self._recipients]
            shards, files = describe_shared_shards(newest, known)
            self._versions[key] = _Version(SharedPayload(ServedSet(key, shards)), files)
        return self._versions[key]


def _send(channel: ProcessChannel, message: object, files: Sequence[int] = ()) -> None:
    """Send a message without blocking. Raises OSError."""
    if not channel.send(message, files, wait=False):
        raise BlockingIOError
