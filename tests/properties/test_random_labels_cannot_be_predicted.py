"""The null test: if labels are drawn at random, AUC and GAUC stay at 0.5. Anything else means that a label leaked."""

from __future__ import annotations

import json
from itertools import product
from typing import NamedTuple

import numpy as np
import pytest

import trilith
from tests.more import extra_cases

SLATES, ITEMS, USERS, SHOWN = 2_400, 12, 1_200, 4
# The standard deviation of one slate's AUC, if one of 4 items is clicked. With 5 items it is smaller.
SLATE_DEVIATION = 0.373
TOLERANCE = 4 * SLATE_DEVIATION / SLATES**0.5

MODELS = {
    "logistic": ({"kind": "logistic"}, {}),
    "ftrl": ({"kind": "logistic"}, {"grain": "example"}),
    "fm": ({"kind": "fm"}, {}),
    "fm_in_small_batches": ({"kind": "fm"}, {"grain": "batch", "batch_size": 30}),
    "deepfm": ({"kind": "deepfm"}, {}),
    "dcn": ({"kind": "dcn"}, {}),
}
ORDERS = ("as_shown", "click_first", "click_last", "interleaved", "shuffled", "overlapping")


class Case(NamedTuple):
    """state: which of statistics, history, attributes and pair counts the job has. slates: lists, column, or drawn negatives."""

    model: str
    state: str
    slates: str
    order: str = "as_shown"
    keep: float = 1.0
    workers: int = 1

    def __str__(self):
        return "-".join(map(str, self))


def slates_of(case, random):
    """Return each slate's records. Slates come in groups of 8 with one event time."""
    for number in range(SLATES):
        items = random.choice(ITEMS, SHOWN, replace=False).tolist()
        click = int(random.integers(SHOWN))
        shared = {"ts": 1_700_000_000 + number // 8, "user": int(random.integers(USERS))}
        rows = [{"item": a, "price": a % 5, "click": int(n == click)} for n, a in enumerate(items)]
        if case.order != "as_shown":
            rows.sort(key=lambda row: row["click"], reverse=case.order != "click_last")
        if case.slates == "drawn":
            yield [{**shared, "item": items[click], "price": items[click] % 5}]
        elif case.slates == "lists":
            yield [shared | {name: [row[name] for row in rows] for name in rows[0]}]
        else:
            yield [{**shared, "slate": f"s{number}", **row} for row in rows]


def in_order(slates, order, random):
    records = [record for slate in slates for record in slate]
    slate, rank = np.array(
        [(n, rank) for n, own in enumerate(slates) for rank in range(len(own))]
    ).T
    times = np.array([record["ts"] for record in records])
    keys = {
        "interleaved": (rank, times),
        "shuffled": (random.random(len(records)), times),
        # There is no place in the file at which all earlier slates have ended.
        "overlapping": (slate + 1.5 * rank,),
    }
    return [records[at] for at in np.lexsort(keys.get(order, (slate,)))]


def job_of(case, folder):
    random = np.random.default_rng(7)
    slates = list(slates_of(case, random))
    for part in range(case.workers):
        records = in_order(slates[part :: case.workers], case.order, random)
        (folder / f"{part}.jsonl").write_text(
            "".join(json.dumps(record) + "\n" for record in records)
        )
    model, train = MODELS[case.model]
    job = {
        "job": "null",
        "source": {"format": "jsonl", "path": str(folder / "*.jsonl")},
        "event_time": {"column": "ts", "unit": "s"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": model,
        "train": {**train, "workers": case.workers, "active_workers": "all"},
        "negatives": {"keep": case.keep},
        "admin": "off",
        "status_page": "off",
    }
    if case.model == "ftrl":
        job["tables"] = {"default": {"optimizer": {"kind": "ftrl", "alpha": 0.5}}}
    if case.slates == "drawn":
        job["negatives"]["draw"] = {"columns": ["item", "price"]}
    else:
        job["label"] = {"column": "click"}
    if case.slates == "lists":
        job["explode"] = {"columns": ["item", "price", "click"]}
    if case.slates == "column":
        job["train"]["metrics"] = {"impression": "slate"}
    if "s" in case.state:
        job["statistics"] = "auto"
    if "p" in case.state:
        job["pairs"] = "auto"
    if "h" in case.state:
        job["features"].append({"name": "had", "kind": "history", "of": "item", "by": "user"})
    attribute = {"attribute_of": "item"} if "a" in case.state else {}
    job["features"].append({"name": "price", "kind": "numeric", **attribute})
    return job


ALWAYS = [
    Case("logistic", "", "lists", "click_first"),
    Case("ftrl", "h", "column", "interleaved"),
    Case("fm", "h", "drawn"),
    Case("fm", "sha", "column", "overlapping"),
    Case("fm_in_small_batches", "h", "column", "click_first", keep=0.5),
    Case("deepfm", "sha", "column", "shuffled", workers=3),
    Case("fm", "p", "lists", "click_first"),
    Case("fm", "sp", "column", "overlapping"),
    Case("fm", "ap", "column", "interleaved", keep=0.5, workers=3),
    Case("dcn", "ha", "drawn", workers=3),
]
LAYOUTS = [
    ("drawn", "as_shown"),
    *product(["lists"], ORDERS[:3]),
    *product(["column"], ORDERS),
]
STATES = ["".join(chosen) for chosen in product(("", "s"), ("", "h"), ("", "a"))]
STATES += ["p", "shap"]
EVERY = [
    Case(model, state, *layout, keep, workers)
    for model, state, layout, keep, workers in product(MODELS, STATES, LAYOUTS, (1.0, 0.5), (1, 3))
    # Such a job is rejected.
    if not ({"s", "p"} & {*state} and "drawn" in layout)
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [*ALWAYS, *extra_cases((name,) for name in EVERY if name not in ALWAYS)], ids=str
)
def test_random_labels_cannot_be_predicted(case, tmp_path):
    result = trilith.Job(job_of(case, tmp_path)).train()
    assert result.examples > SLATES
    # Sampling negatives leaves fewer pairs to compare.
    tolerance = TOLERANCE / case.keep**0.5
    assert result.auc == pytest.approx(0.5, abs=tolerance)
    assert result.ranking["gauc"] == pytest.approx(0.5, abs=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("order", "workers"),
    [("click_first", 1), ("interleaved", 3), *extra_cases(product(ORDERS[:-1], (2,)))],
)
def test_a_feed_cannot_predict_random_labels(order, workers, tmp_path):
    job = job_of(Case("fm", "a", "column", order, workers=workers), tmp_path)
    for path in tmp_path.glob("*.jsonl"):
        path.write_text(path.read_text().replace('"slate"', '"request_id"'))
    del job["negatives"], job["train"]["metrics"]
    # With repeats, every shown item is a candidate, and so every impression is predicted.
    job["model"] = {"kind": "recommender", "user": "user", "item": "item", "repeats": True}
    assert trilith.Job(job).train().auc == pytest.approx(0.5, abs=TOLERANCE)


@pytest.mark.system
def test_a_feed_cannot_predict_random_clicks_on_its_own_slates():
    random = np.random.default_rng(7)
    model = trilith.Model("recommender", label="click").fit({"item": range(100)})
    for number in range(12):
        records = []
        for user in random.choice(USERS, 50, replace=False).tolist():
            slate = model.recommend(user, SHOWN, request_id=f"{number}/{user}")
            click, shared = random.integers(SHOWN), {"user": user, "request_id": slate.request_id}
            records += [
                {**shared, "item": item, "position": at, "click": int(at == click)}
                for at, item in enumerate(slate.items)
            ]
        model.partial_fit(records)
    assert model.metrics["auc"] == pytest.approx(0.5, abs=2 * TOLERANCE)
