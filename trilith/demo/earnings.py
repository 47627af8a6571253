"""Compare the clicks that the demo's slates earn with those of other rankings of the same candidates."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.api.model import Model
    from trilith.base.arrays import F64
    from trilith.demo.site import ClickModel, Visit

RANKINGS = ("live", "frozen", "random", "oracle")


@dataclass(frozen=True, slots=True)
class Earnings:
    """The time of each visit, and its expected clicks under each of RANKINGS. All arrays are [visits]."""

    at_s: F64
    clicks: dict[str, F64]


def compute_earnings(
    visits: Sequence[Visit], taste: ClickModel, frozen: Model | None
) -> Earnings | None:
    """Score each ranking with the true click probabilities. `frozen` is the model from before the visits."""
    if frozen is None or not visits:
        return None

    # Make an array of each field of Visit. `items` and `truth` are [visits, candidates], and `scores` is the same
    # but flat. `shown` and the other slates are [visits, slate_size], and hold indexes of candidates.
    at_s, times_us, users, items, shown = map(np.array, zip(*visits, strict=True))
    slate_size = shown.shape[1]
    attention = taste.notice_probability(np.arange(slate_size))

    requests = np.repeat(np.arange(len(users)), items.shape[1])
    # Freeze the copy's event time too, or its statistics would decay to values that it never trained on.
    others = {"request_id": requests, "event_ts_us": np.full(items.size, times_us[0])}
    scores = frozen.predict(
        taste.user_features(users[requests]) | taste.item_features(items.ravel()) | others
    )

    truth = taste.probability(users[:, None], items, times_us[:, None])
    slates = {
        "live": shown,
        "frozen": np.argsort(-scores.reshape(items.shape))[:, :slate_size],
        "oracle": np.argsort(-truth)[:, :slate_size],
    }
    # A slate earns the sum of its items' click probabilities, each times the attention of its position. A random
    # slate has the average candidate in every position.
    clicks = {
        name: np.take_along_axis(truth, slate, 1) @ attention for name, slate in slates.items()
    }
    return Earnings(at_s, clicks | {"random": truth.mean(axis=1) * attention.sum()})
