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
    """The expected clicks of some visits under each of RANKINGS."""

    at_s: F64
    clicks: dict[str, F64]


def compute_earnings(
    visits: Sequence[Visit], taste: ClickModel, frozen: Model | None
) -> Earnings | None:
    """Score each ranking with the true click probabilities. `frozen` is the model from before the visits."""
    if frozen is None or not visits:
        return None

    # `items`, `scores` and `truth` have one value per visit and candidate. A slate holds indexes of candidates.
    at_s, times_us, users, items, shown = map(np.array, zip(*visits, strict=True))
    attention = taste.notice_probability(np.arange(shown.shape[1]))

    requests = np.repeat(np.arange(len(users)), items.shape[1])
    # Freeze the copy's event time too, or its statistics would decay to values that it never trained on.
    others = {"request_id": requests, "event_ts_us": np.full(items.size, times_us[0])}
    scores = frozen.predict(
        taste.user_features(users[requests]) | taste.item_features(items.ravel()) | others
    )

    truth = taste.probability(users[:, None], items, times_us[:, None])
    slates = {
        "live": shown,
        "frozen": np.argsort(-scores.reshape(items.shape))[:, : len(attention)],
        "oracle": np.argsort(-truth)[:, : len(attention)],
    }
    clicks = {
        name: np.take_along_axis(truth, slate, 1) @ attention for name, slate in slates.items()
    }
    return Earnings(at_s, clicks | {"random": truth.mean(axis=1) * attention.sum()})
