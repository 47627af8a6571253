"""The saved form of the actions that have no outcome yet (matching.py).

Each has a key of its own, which is "w" and its ticket as a big-endian number, so that counting it deletes it. Most
actions meet their impression before the next commit, and are never saved here.
"""

from __future__ import annotations

from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.ingest.joiner.records import TicketedActions

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.base.arrays import I64

_PREFIX = b"w"
_KEY = np.dtype([("prefix", "S1"), ("ticket", ">i8")])
# `era` is the index of the SettingsEra, to whose labels `label` refers.
_VALUE = np.dtype(
    [("key", "<u8", 2), ("time_us", "<i8"), ("value", "<f8"), ("label", "u1"), ("era", "<i4")]
)
_READ_AT_ONCE = 1 << 16


def save_waiting_actions(
    transaction: Any, waiting: Sequence[TicketedActions], settled: Sequence[I64], era: int
) -> None:
    """Add the actions that have begun to wait, and delete those with the tickets in `settled`."""
    if not waiting and not settled:
        return
    no_tickets = np.empty(0, np.int64)
    settled_tickets = np.concatenate([no_tickets, *settled])
    new_tickets = np.concatenate([no_tickets, *(actions.tickets for actions in waiting)])
    for key in _encode_keys(settled_tickets[~np.isin(settled_tickets, new_tickets)]):
        transaction.delete(key)
    if not waiting:
        return

    values = np.empty(len(new_tickets), _VALUE)
    values["key"] = np.concatenate([actions.keys for actions in waiting])
    values["time_us"] = np.concatenate([actions.times_us for actions in waiting])
    values["value"] = np.concatenate([actions.values for actions in waiting])
    values["label"] = np.concatenate([actions.labels for actions in waiting])
    values["era"] = era

    still_waits = ~np.isin(new_tickets, settled_tickets)
    keys = _encode_keys(new_tickets[still_waits])
    transaction.cursor().putmulti(zip(keys, _to_bytes(values[still_waits]), strict=True))


def read_waiting_actions(transaction: Any) -> Iterator[tuple[int, TicketedActions]]:
    """Yield the saved actions in the order of their tickets, in batches, each with its era."""
    cursor = transaction.cursor()
    if not cursor.set_range(_PREFIX):
        return
    saved = takewhile(lambda item: item[0].startswith(_PREFIX), cursor.iternext())
    while items := list(islice(saved, _READ_AT_ONCE)):
        keys = np.frombuffer(b"".join(key for key, _ in items), _KEY)
        values = np.frombuffer(b"".join(value for _, value in items), _VALUE)
        tickets = keys["ticket"].astype(np.int64)
        actions = TicketedActions(
            values["key"], values["label"], values["value"], values["time_us"], tickets
        )
        for era in np.unique(values["era"]).tolist():
            yield era, actions.filter(values["era"] == era)


def _encode_keys(tickets: I64) -> list[bytes]:
    keys = np.empty(len(tickets), _KEY)
    keys["prefix"] = _PREFIX
    keys["ticket"] = tickets
    return _to_bytes(keys)


def _to_bytes(rows: np.ndarray) -> list[bytes]:
    return list(rows.view(f"V{rows.itemsize}").tolist())
