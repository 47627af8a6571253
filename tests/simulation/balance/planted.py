"""Losses of records that can be planted in the product, to show that the simulation finds them."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

import pytest

from tests.simulation.balance.run import BALANCED, LABELED
from tests.simulation.balance.senders import HOUR_US, STORED

if TYPE_CHECKING:
    from collections.abc import Iterator


class Loss(NamedTuple):
    """A name in the package trilith.ingest, its faulty replacement, and the invariant that this violates."""

    target: str
    replacement: object
    invariant: str


LOSSES = {
    # A restart forgets the actions that wait for their impression.
    "waiting-actions": Loss("joiner.store.save_waiting_actions", lambda *_: None, BALANCED),
    # An action outside its window ends without an outcome.
    "uncounted-actions": Loss("joiner.matching.ActionMatcher.finish", lambda *_: None, BALANCED),
    # Every old sequence number counts as a retry.
    "old-sequence": Loss("log.producers.RecentAppends.is_retry", lambda *_: True, STORED),
    # Every later page with the same request ID counts as a retry.
    "reused-id": Loss("joiner.spec.JoinSpec.retry_us", HOUR_US, LABELED),
}


@contextmanager
def planted_loss(name: str) -> Iterator[None]:
    loss = LOSSES[name]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"trilith.ingest.{loss.target}", loss.replacement)
        yield
