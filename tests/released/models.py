"""The Models and estimators of the archives, their data, and the results that make.py and the tests both compute."""

from __future__ import annotations

import json
import random
from typing import Any

# A release trains on this many records, which is enough for two updates of the stacked regression.
TRAINED = 600
_RECORDS, _PREDICTED = 900, 12
# Some IDs look like numbers, are not ASCII, or are too long for one row of names.
_USERS = ["007", "7", "zoë", "東京", *(f"u{n}" for n in range(16))]
_ITEMS = ["a/b c", "long-" * 12, *(f"i{n}" for n in range(22))]
_TIME = {"column": "at", "unit": "s"}

FEATURES_MODULE = """\
def band(prices):
    return [f"from {int(price // 10) * 10}" for price in prices]
"""
# The arguments of each Model. The slash in "shop/id" is escaped in the name of the file with its IDs.
MODELS: dict[str, dict[str, Any]] = {
    "ids": {
        "kind": "fm",
        "dim": 4,
        "label": "click",
        "features": ["user", "item", "shop/id", "tags", "price"],
    },
    "computed": {
        "kind": "logistic",
        "label": "click",
        "features": {"user": "categorical", "band": "categorical"},
        "computed": {"band": {"function": "released_features:band", "of": {"price": "number"}}},
    },
    "regression": {
        "kind": "fm",
        "label": "spent",
        "loss": "squared",
        "features": ["price", "age"],
    },
    "stacked": {
        "kind": "logistic",
        "label": "click",
        "time": _TIME,
        "features": ["user", "item"],
        "statistics": {"of": ["item"], "windows": ["1h"]},
    },
    "recommender": {
        "kind": "recommender",
        "user": "user",
        "item": "item",
        "time": _TIME,
        "features": ["tags", "price"],
    },
}
# The feature columns and the label of each estimator.
ESTIMATORS = {
    "sklearn.Classifier": (["user", "item", "shop/id", "price"], "outcome"),
    "sklearn.Regressor": (["price", "age"], "spent"),
    "river.Classifier": (["user", "item", "shop/id", "price"], "click"),
    "river.Regressor": (["price", "age"], "spent"),
}


def synthetic_records() -> list[dict[str, Any]]:
    """Return the content of records.json."""
    rng, records = random.Random(1), []  # noqa: S311
    for n in range(_RECORDS):
        user = rng.randrange(len(_USERS))
        item = (user + rng.randrange(8)) % len(_ITEMS)
        price, age = 1.5 * item + 2, round(rng.uniform(18, 80), 1)
        click = int(rng.random() < (0.7 if price < 20 else 0.15))
        records.append(
            {
                "at": 1_700_000_000 + 60 * n,
                "user": _USERS[user],
                "item": _ITEMS[item],
                "shop/id": rng.choice([-1, 0, 3, 2**62]),
                "tags": [f"t{item % 3}", f"t{3 + item % 2}"],
                "price": price,
                "age": age,
                "click": click,
                "outcome": "yes" if click else "no",
                "spent": round(100 + 3 * price - age + rng.gauss(0, 2), 1),
            }
        )
    return records


def model_results(model: Any, records: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a Model's metrics, and its predictions and embeddings or its recommendations, as JSON values."""
    # The verdict is an interpretation of the metrics, and may change.
    metrics = {key: value for key, value in model.metrics.items() if type(value) in (int, float)}
    found = {"metrics": metrics, "windows": model.history["begin"].cast("int64").to_pylist()}
    if model.settings["model"]["kind"] == "recommender":
        lists = [
            *(model.recommend(user, 5) for user in (*_USERS[:4], None)),
            model.recommend(session=_ITEMS[:2], k=5),
            model.recommend("u9", 3, where={"tags": ["t1"]}),
            model.similar(_ITEMS[0], 5),
        ]
        found["items"] = [list(result.items) for result in lists]
        found["predictions"] = [
            value for result in lists for value in result.probabilities.tolist()
        ]
        return found
    found["predictions"] = model.predict(records[-_PREDICTED:]).tolist()
    found["embeddings"] = {
        feature["name"]: sorted(model.embeddings(feature["name"]).to_pylist(), key=json.dumps)
        for feature in model.settings["features"]
        if feature["name"] in ("user", "item", "shop/id", "tags")
    }
    return found


def train_estimator(name: str, estimator: Any, records: list[dict[str, Any]]) -> None:
    """Train an estimator of scikit-learn or River further."""
    inputs, labels = _inputs(name, records), [record[ESTIMATORS[name][1]] for record in records]
    if name.startswith("river"):
        for x, y in zip(inputs, labels, strict=True):
            estimator.learn_one(x, y)
    else:
        weights = [1 + n % 2 for n in range(len(labels))] if name.endswith("Classifier") else None
        estimator.partial_fit(inputs, labels, sample_weight=weights)


def estimator_results(name: str, estimator: Any, records: list[dict[str, Any]]) -> dict[str, Any]:
    """Return an estimator's predictions, and the results of its Model."""
    inputs = _inputs(name, records[-_PREDICTED:])
    if name.startswith("river"):
        model, predicted = estimator.model, [estimator.predict_one(x) for x in inputs]
    else:
        model, predicted = estimator.model_, estimator.predict(inputs).tolist()
    return {**model_results(model, records), "estimator": predicted}


def _inputs(name: str, records: list[dict[str, Any]]) -> Any:
    import pandas as pd

    rows = [{column: record[column] for column in ESTIMATORS[name][0]} for record in records]
    return rows if name.startswith("river") else pd.DataFrame(rows)
