"""Data and models that the tests of trilith.Model share."""

import numpy as np
import pyarrow as pa

import trilith

BEGIN_S = 1_700_000_000
IDS = ["user", "item"]


def clicks(rows=6_000, seed=0):
    """Return clicks in time order, which depend on the item, the price and whether user and item match."""
    random = np.random.default_rng(seed)
    user, item = random.integers(0, 60, rows), random.integers(0, 40, rows)
    price = random.lognormal(3, 1, rows)
    logit = (item % 5 - 2) + 1.5 * (user % 2 == item % 2) - (np.log(price) - 3)
    return pa.table(
        {
            "user": user,
            "item": [f"item-{number}" for number in item],
            "price": price,
            "tags": [[f"t{number % 3}", f"t{number % 7}"] for number in item],
            "slate": np.arange(rows) // 4 + seed * rows,
            "ts": BEGIN_S + (np.arange(rows) // 4 + seed * rows) * 20,
            "click": (random.random(rows) < 1 / (1 + np.exp(-logit))).astype(np.int8),
        }
    )


def model_of(kind="fm", features=IDS, **keys):
    return trilith.Model(kind, **{"label": "click", "time": "ts", "features": features, **keys})


# Settings that use different parts of the engine.
SETTINGS = {
    "logistic": {"kind": "logistic"},
    "fm": {"features": [*IDS, "price", "tags"], "dim": 4},
    "deepfm with statistics and a history": {
        "kind": "deepfm",
        "features": [*IDS, {"name": "seen", "kind": "history", "of": "item", "by": "user"}],
        "statistics": "auto",
        "metrics": {"impression": "slate"},
    },
    "two shards, two passes": {"shards": 2, "passes": 2},
    "expiry and admission": {
        "features": {"user": {"ttl": "5m"}, "item": {"admission": {"after": 3}}}
    },
    "regression": {"label": "price", "loss": "squared"},
    "two labels": {"kind": "deepfm", "label": ["click", {"column": "price", "loss": "squared"}]},
}
