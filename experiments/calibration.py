"""Measure calibration by segment after the CTR suddenly triples, with and without Platt scaling.

The metric is predicted over observed clicks for the worst-calibrated device, by progressive validation, in the windows
before, during and after the shift. The script also measures the latency that scaling adds to a request.

    python -m experiments.calibration
"""

from __future__ import annotations

import statistics
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from matplotlib.figure import Figure

from experiments.online_model import OnlineModel
from experiments.report import mean_of, parse_options, save, show
from trilith.base.clock import SystemClock
from trilith.base.machine import available_cpus
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec, SyntheticClicks
from trilith.serving.client import PredictClient
from trilith.serving.requests import packed_request
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from trilith.base.arrays import F64

FEATURES = ("user_id", "item_id", "user_segment", "device", "item_category", "position")
DEVICES = 4
WINDOW, BEFORE, WINDOWS, STEP = 300_000, 2, 5, 2_000
RECORDS = WINDOW * WINDOWS
# Odds are multiplied by so much from the window BEFORE on, which triples a rate of 5 %.
FACTOR = 3.8
MODELS: dict[str, dict[str, Any]] = {
    "kalman, by example": {},
    "kalman, in batches": {"train": {"grain": "batch"}},
    "ftrl": {"tables": {"default": {"optimizer": {"kind": "ftrl"}}}},
    "kalman, a tenth of the negatives": {"negatives": {"keep": 0.1}},
}
SCALING = {"by": "device", "values": list(range(DEVICES))}


def stream(seed: int) -> pa.RecordBatch:
    """Clicks whose rate shifts."""
    source = SyntheticClicks(ClickStreamSpec(RECORDS, seed, effects=ClickEffects(bias=-3.8)))
    chunks = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
    [whole] = pa.Table.from_batches(chunks).combine_chunks().to_batches()
    truth = whole["true_probability"].to_numpy()
    odds = truth / (1 - truth) * np.where(np.arange(RECORDS) < BEFORE * WINDOW, 1, FACTOR)
    clicks = np.random.default_rng(seed).uniform(size=RECORDS) < odds / (1 + odds)
    place = whole.schema.names.index("click")
    return whole.set_column(place, "click", pa.array(clicks.astype(np.int8)))


def ratios(model: str, is_scaled: bool, seed: int) -> F64:
    """Predicted over observed clicks by window and device, float64[WINDOWS, DEVICES]."""
    records, sections = stream(seed), dict(MODELS[model])
    if is_scaled:
        sections["calibration"] = SCALING
    online = model_of(sections)
    predicted = np.empty(RECORDS)
    for begin in range(0, RECORDS, STEP):
        next_ones = records.slice(begin, STEP)
        predicted[begin : begin + STEP] = online.predict(next_ones)
        online.learn(next_ones)
    cells = np.arange(RECORDS) // WINDOW * DEVICES + records["device"].to_numpy()
    clicks = np.bincount(cells, records["click"].to_numpy())
    return (np.bincount(cells, predicted) / clicks).reshape(WINDOWS, DEVICES)


def model_of(sections: dict[str, Any]) -> OnlineModel:
    """That has learned nothing."""
    return OnlineModel(
        features=[{"name": name, "kind": "categorical"} for name in FEATURES],
        model={"kind": "logistic"},
        label={"column": "click"},
        **sections,
    )


def cost() -> list[float]:
    """What a request for 100 candidates takes with scaling, over what it takes without, in pairs; both in seconds."""
    clock, pairs = SystemClock(), []
    columns = {name: list(range(100)) for name in ("item_id", "item_category", "position")}
    request = packed_request({"user_id": 1, "user_segment": 2, "device": 3}, columns)
    with ExitStack() as stack:
        clients = []
        for sections in ({}, {"calibration": SCALING}):
            online = model_of(sections)
            online.publish()
            server = stack.enter_context(PredictServer(online.predictor, clock))
            clients.append(stack.enter_context(PredictClient(server.target, timeout_s=60.0)))
        for _ in range(3_000):
            took = []
            for client in clients:
                began_s = clock.monotonic_s()
                client.send(request)
                took.append(clock.monotonic_s() - began_s)
            pairs.append((took[1] / took[0], *took))
    return [statistics.median(values) for values in zip(*pairs, strict=True)]


def main() -> None:
    """Run everything, two streams at a time."""
    options = parse_options(__doc__ or "", seeds=4)
    settings = [(model, is_scaled) for model in MODELS for is_scaled in (False, True)]
    tasks = [(*setting, seed) for seed in range(1, options.seeds + 1) for setting in settings]
    with ProcessPoolExecutor(min(2, available_cpus())) as pool:
        results = list(pool.map(ratios, *zip(*tasks, strict=True)))
    rows, metrics = [], []
    for at, (model, is_scaled) in enumerate(settings):
        found = np.stack(results[at :: len(settings)])
        worst = np.abs(found - 1).max(axis=2)
        means = [mean_of(worst[:, window].tolist()) for window in range(BEFORE - 1, WINDOWS)]
        texts = [
            f"{100 * estimate.value:.1f} ± {100 * estimate.margin:.1f} %" for estimate in means
        ]
        rows.append([model, "scaled" if is_scaled else "", *texts])
        metrics.append({"model": model, "scaled": is_scaled, "ratios": found.mean(axis=0).tolist()})
    show(["", "", "before", "the rate triples", "after", "later"], rows)
    ratio, without_s, with_s = cost()
    print(
        f"a request for 100 candidates: {1e6 * without_s:.0f} µs, scaled {1e6 * with_s:.0f} µs: {ratio:.3f} times as long"
    )
    save(options.out, "calibration", plot(metrics), {"ratios": metrics, "cost": ratio})


def plot(metrics: list[dict[str, Any]]) -> Figure:
    """Predicted over observed clicks by window, a line for each device."""
    figure = Figure(figsize=(14, 4), layout="constrained")
    every = figure.subplots(1, len(MODELS), sharey=True)
    for axes, model in zip(every, MODELS, strict=True):
        axes.axhspan(0.98, 1.02, color="green", alpha=0.15)
        for row in metrics:
            if row["model"] == model:
                lines = axes.plot(row["ratios"], color="C0" if row["scaled"] else "C1", marker=".")
                lines[0].set_label("scaled" if row["scaled"] else "without scaling")
        axes.set(title=model, xlabel=f"window of {WINDOW:,} records")
        axes.set_xticks(range(WINDOWS))
        axes.grid(alpha=0.3)
    every[0].set_ylabel("predicted / observed clicks, by device")
    every[0].legend()
    return figure


if __name__ == "__main__":
    main()
