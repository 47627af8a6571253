"""The appends that a log remembers, so that it can tell a retry from new records (docs/design/joiner.md#event-log).

A fingerprint is a 64-bit hash of a request's producer, sequence number and payload. A producer that recovers its
numbers from the log, such as the joiner, needs none.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

import msgpack
import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

NO_FINGERPRINT = 0
# A sender that resumes from its own checkpoint repeats several requests, and not only its last one.
_REMEMBERED_APPENDS = 16_384
# The name of a note's last entry, whose value holds the fingerprints of the other entries.
_FINGERPRINTS = "@fingerprints"
_WORD = np.dtype("<u8")


@dataclass(frozen=True, slots=True)
class Producer:
    """The sequence number, time and fingerprint of a producer's last append."""

    sequence: int
    seen_us: int
    fingerprint: int = NO_FINGERPRINT


class AppendId(NamedTuple):
    """The identity of one append."""

    producer: str
    sequence: int
    fingerprint: int = NO_FINGERPRINT


class RecentAppends:
    """The fingerprints of a log's latest appends. Not thread-safe."""

    def __init__(self) -> None:
        self._fingerprints: OrderedDict[int, None] = OrderedDict()

    def add(self, append: AppendId) -> None:
        if append.fingerprint != NO_FINGERPRINT:
            self._fingerprints[append.fingerprint] = None
        if len(self._fingerprints) > _REMEMBERED_APPENDS:
            self._fingerprints.popitem(last=False)

    def is_retry(self, append: AppendId, last: Producer) -> bool:
        """Return whether an append repeats a stored one. Its number must not be above that of `last`."""
        if append.fingerprint in (NO_FINGERPRINT, last.fingerprint):
            return True
        # If the last append was stored without a fingerprint, only its number is known.
        if last.fingerprint == NO_FINGERPRINT and append.sequence == last.sequence:
            return True
        return append.fingerprint in self._fingerprints


def encode_appends(appends: Sequence[AppendId]) -> bytes:
    """Serialize the note of a frame of records, which is a list of (name, value) pairs."""
    pairs: list[tuple[str, int | bytes]] = [(name, sequence) for name, sequence, _ in appends]
    fingerprints = [append.fingerprint for append in appends]
    if any(fingerprints):
        pairs.append((_FINGERPRINTS, encode_fingerprints(fingerprints)))
    note: bytes = msgpack.packb(pairs)
    return note


def decode_appends(note: memoryview) -> list[AppendId]:
    pairs = msgpack.unpackb(note)
    has_fingerprints = bool(pairs) and isinstance(pairs[-1][1], bytes)
    data = pairs.pop()[1] if has_fingerprints else b""
    fingerprints = decode_fingerprints(data, len(pairs))
    return [
        AppendId(name, sequence, fingerprint)
        for (name, sequence), fingerprint in zip(pairs, fingerprints, strict=True)
    ]


def encode_fingerprints(fingerprints: Sequence[int]) -> bytes:
    return np.array(fingerprints, _WORD).tobytes()


def decode_fingerprints(data: bytes | memoryview, count: int) -> list[int]:
    """Deserialize `count` fingerprints. Empty data means that none was stored."""
    fingerprints: list[int] = np.frombuffer(data, _WORD).tolist()
    return fingerprints or [NO_FINGERPRINT] * count
