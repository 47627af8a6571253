"""Test the model's uncertainty estimates on a synthetic stream with known probabilities (McMahan et al. 2013, section 6).

Logistic regression trains on a stream and predicts the following records. The predicted standard deviation of each logit is
compared with the true error, and with the spread of 32 models that each trained on a random half.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa

from experiments.finding import Effort, Finding, Table, each, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_curve
from experiments.streams import synthetic
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec
from trilith.model.stages.platt import log_odds
from trilith.serving.exploration.policies import Explore, Ucb
from trilith.serving.predict.query import Query

IDS = ("user_id", "item_id", "user_segment", "device", "item_category", "position")
ASKED, MODELS = 10_000, 32
FIFTHS = ("most confident", "second", "third", "fourth", "least confident")


def _train_model(records: pa.RecordBatch) -> OnlineModel:
    features: list[Any] = [{"name": name, "kind": "categorical"} for name in IDS]
    model = OnlineModel(
        features=[*features, {"name": "item_tags", "kind": "multi_valued", "pooling": "mean"}],
        model={"kind": "logistic"},
        label={"column": "click"},
        serve={"uncertainty": True},
        train={"batch_size": 8_192},
    )
    model.follow(records)
    return model


def run(seed: int, size: int) -> Any:
    """For each fifth by deviation: that, the error, the share in the 80 % interval; the error of each fifth by the models' spread."""
    stream = synthetic(ClickStreamSpec(size + ASKED, seed))
    past, requested, rng = stream[:size], stream[size:], np.random.default_rng(seed)
    model = _train_model(past)
    model.publish()
    query = Query(requested.select([*IDS, "item_tags"]), pa.record_batch([pa.nulls(1)], ["\0"]), 0)
    response: Any = model.predictor.explore(query, Explore(Ucb()), "")
    truth = requested["true_probability"].to_numpy().astype(np.float32)
    squares = (log_odds(response.probabilities) - log_odds(truth)) ** 2
    low, high = response.interval(0.8)
    halves = (_train_model(past.filter(rng.random(size) < 0.5)) for _ in range(MODELS))
    spread = np.std([log_odds(model.predict(requested)) for model in halves], axis=0)

    def by_fifth(values: Any, by: Any) -> Any:
        return values[np.argsort(by, kind="stable")].reshape(len(FIFTHS), -1).mean(axis=1)

    own = response.deviations
    inside = by_fifth((low < truth) & (truth < high), own)
    return np.array(
        [
            by_fifth(own, own),
            by_fifth(squares, own) ** 0.5,
            100 * inside,
            by_fifth(squares, spread) ** 0.5,
        ]
    )


def find(effort: Effort) -> Finding:
    found = each(run, effort.seeds, [effort.of(2_000, 200_000, 2_000_000)])[:, 0]
    estimate, error, inside, by_models = (found[:, at].T for at in range(4))
    columns = [
        [mean(values, 2) for values in each_fifth] for each_fifth in (estimate, error, by_models)
    ]
    figure, [axes] = panels([""], "quintile of predictions", "log-odds, root mean square")
    headings = (
        "predicted standard deviation",
        "true error",
        f"true error, by the quintiles of a {MODELS}-model ensemble",
    )
    for column, heading in zip(columns, headings, strict=True):
        plot_curve(axes, FIFTHS, column, heading)
    axes.set_ylim(bottom=0)
    rows = list(zip(FIFTHS, *columns, [mean(values, 0, "%") for values in inside], strict=True))
    return Finding([Table(("quintile", *headings, "coverage of the 80% interval"), rows)], figure)
