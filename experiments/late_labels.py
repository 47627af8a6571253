"""Compare the joiner's policies for delayed labels on a stream with known delays.

Items live for minutes, and a click follows its impression after one minute on average. Each impression is predicted when
it is shown, by a model trained on the joiner's output so far, and is scored against its final label. The oracle model
receives every label without delay.
"""

from __future__ import annotations

from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from matplotlib.figure import Figure

from experiments.online_model import TIME, OnlineModel
from experiments.report import mean_of, parse_options, save, show
from trilith.base.machine import available_cpus
from trilith.ingest.arrow import arrow_array
from trilith.ingest.joiner.joiner import Joiner
from trilith.ingest.joiner.spec import WEIGHT, JoinSpec, LabelSpec
from trilith.ingest.sources.datasets.synthetic import ClickEffects, ClickStreamSpec, SyntheticClicks

if TYPE_CHECKING:
    from trilith.base.arrays import I64
    from trilith.ingest.joiner.spec import Policy

S = 1_000_000
RECORDS, RECORDS_PER_S, STEP = 200_000, 100, 500
MEAN_DELAY_S, LONGEST_S = 60.0, 600
WAITS_S = (5, 15, 60, 180)
# What comes before is not measured: who waits longest has learned nothing until LONGEST_S.
MEASURED_FROM = RECORDS // 2
FEATURES = ("user_id", "item_id", "user_segment", "device", "item_category", "position")


@dataclass(frozen=True, slots=True)
class Way:
    """One way to learn. policy None: the oracle's. weighted: by the joiner's column "weight"."""

    name: str
    policy: Policy | None
    wait_s: int = 0
    loss: str = "logistic"
    weighted: bool = False


WAYS = (
    Way("oracle", None),
    *(Way("drop", "drop", wait_s) for wait_s in WAITS_S),
    Way("wait", "wait", LONGEST_S),
    *(Way("two windows", "two_windows", wait_s, weighted=True) for wait_s in WAITS_S),
    Way("fake negatives, weight column", "fake_negatives", weighted=True),
    Way("fake negatives, weighted loss", "fake_negatives", loss="fake_negative_weighted"),
    Way("fake negatives, calibrated loss", "fake_negatives", loss="fake_negative_calibration"),
    Way("fake negatives, uncorrected", "fake_negatives"),
)


def stream(seed: int) -> tuple[pa.RecordBatch, I64]:
    """Impressions with their labels, and when each would be clicked."""
    spec = ClickStreamSpec(
        RECORDS,
        seed,
        records_per_s=RECORDS_PER_S,
        users=2_000,
        user_life_s=2_000,
        items=500,
        item_life_s=600,
        effects=ClickEffects(bias=-3.8, item=1.0, drift=0.8, drift_period_s=1_200),
    )
    source = SyntheticClicks(spec)
    chunks = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
    [shown] = pa.Table.from_batches(chunks).combine_chunks().to_batches()
    delays_s = np.random.default_rng(seed).exponential(MEAN_DELAY_S, RECORDS)
    return shown, shown[TIME].to_numpy() + (delays_s * S).astype(np.int64)


def run(way: Way, seed: int) -> tuple[float, float]:
    """Progressive log loss, and what was predicted over what was clicked."""
    shown, clicked_us = stream(seed)
    labels = shown["click"].to_numpy()
    first_us = int(shown[TIME][0].as_py())
    job: dict[str, Any] = {"weight": {"column": WEIGHT}} if way.weighted else {}
    model = OnlineModel(
        features=[{"name": name, "kind": "categorical"} for name in FEATURES],
        model={"kind": "logistic"},
        label={"column": "click", "loss": way.loss},
        **job,
    )
    joiner = None
    if way.policy is not None:
        label = LabelSpec("click", "click", LONGEST_S * S)
        first = None if way.policy in ("wait", "fake_negatives") else way.wait_s * S
        joiner = Joiner(JoinSpec((label,), way.policy, first))
    names = pa.array([f"{row}" for row in range(RECORDS)])
    clicks = np.flatnonzero(labels)
    clicks = clicks[np.argsort(clicked_us[clicks])]
    times_us = clicked_us[clicks]
    predicted, sent = np.empty(RECORDS), 0
    for begin in range(0, RECORDS, STEP):
        impressions = shown.slice(begin, STEP)
        scores = model.predict(impressions)
        predicted[begin : begin + STEP] = scores
        if joiner is None:
            model.learn(impressions)
            continue
        now_us = first_us + (begin + STEP) * S // RECORDS_PER_S
        until = int(np.searchsorted(times_us, now_us))
        rows = clicks[sent:until]
        actions = pa.record_batch(
            {
                "request_id": names.take(arrow_array(rows)),
                TIME: times_us[sent:until],
                "action": ["click"] * len(rows),
            }
        )
        sent = until
        impressions = impressions.select([TIME, *FEATURES])
        impressions = impressions.append_column("request_id", names.slice(begin, STEP))
        impressions = impressions.append_column("score", pa.array(scores))
        examples = joiner.step(impressions, actions, now_us).examples
        if examples is not None:
            model.learn(examples)
    # As metrics of jobs do: one that is certain and wrong would outweigh all others.
    found, truth = np.clip(predicted[MEASURED_FROM:], 1e-6, 1 - 1e-6), labels[MEASURED_FROM:]
    loss = -np.where(truth, np.log(found), np.log1p(-found)).mean()
    return float(loss), float(found.sum() / truth.sum())


def main() -> None:
    """Run everything, two streams at a time."""
    options = parse_options(__doc__ or "")
    tasks = [(way, seed) for seed in range(options.seeds) for way in WAYS]
    with ProcessPoolExecutor(min(2, available_cpus())) as pool:
        outcomes = list(pool.map(run, *zip(*tasks, strict=True), chunksize=len(WAYS)))
    found = {way: outcomes[at :: len(WAYS)] for at, way in enumerate(WAYS)}
    best = [loss for loss, _ in found[WAYS[0]]]
    rows, metrics = [], []
    for way, results in found.items():
        loss = mean_of([loss for loss, _ in results])
        above = mean_of([loss / least - 1 for (loss, _), least in zip(results, best, strict=True)])
        calibration = mean_of([ratio for _, ratio in results])
        worse = f"{above.value:+.2%} ± {above.margin:.2%}"
        rows.append([way.name, way.wait_s, loss, worse, calibration])
        metrics.append(
            {
                "way": way.name,
                "wait_s": way.wait_s,
                "log_loss": loss,
                "above_oracle": above,
                "calibration": calibration,
            }
        )
    show(["policy", "waits, s", "log loss", "above the oracle", "predicted / clicked"], rows)
    save(options.out, "late_labels", plot(metrics), metrics)


def plot(metrics: list[dict[str, Any]]) -> Figure:
    """Log loss above the oracle's, and calibration, against waiting time."""
    figure = Figure(figsize=(11, 4.6), layout="constrained")
    left, right = figure.subplots(1, 2)
    for axes, key, scale in ((left, "above_oracle", 100.0), (right, "calibration", 1.0)):
        # No wait has no place on a logarithmic scale: those without stand beside each other at the left edge.
        edge = iter((1.6, 1.85, 2.15, 2.5))
        for name in dict.fromkeys(row["way"] for row in metrics if row["way"] != "oracle"):
            own = [row for row in metrics if row["way"] == name]
            waits = [row["wait_s"] or next(edge) for row in own]
            values = [scale * row[key].value for row in own]
            margins = [scale * row[key].margin for row in own]
            axes.errorbar(waits, values, margins, marker="o", capsize=3, label=name)
        axes.set_xscale("log")
        axes.set_xticks([2, *WAITS_S, LONGEST_S], ["0", *map(str, WAITS_S), str(LONGEST_S)])
        axes.minorticks_off()
        axes.set_xlabel("seconds from the impression to its first example")
        axes.grid(alpha=0.3)
    left.set_yscale("log")
    left.set_yticks([2, 5, 10, 20, 50], ["2", "5", "10", "20", "50"])
    left.minorticks_off()
    left.set_ylabel("log loss above the oracle's, %")
    right.axhline(1.0, color="black", linewidth=1)
    right.set_ylabel("predicted clicks / clicks")
    left.legend(fontsize=8)
    return figure


if __name__ == "__main__":
    main()
