"""Measure the benefit and cost of model freshness, from daily updates to online training.

Every variant trains the same factorization machine on the same events. Each event is first predicted with the weights that
replicas would have, which are synced between once a day and every ten minutes. `trilith backtest` measures
retraining from scratch.

Both streams cover nine days. Globo has news clicks, each paired with a recently read article (TRILITH_DATA). In the synthetic
stream, items live for one day, and their appeal drifts over two days.
"""

from __future__ import annotations

import time
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np

from experiments.command import main
from experiments.finding import Effort, Finding, Table, each, gain, mean
from experiments.online_model import OnlineModel
from experiments.plots import panels, plot_dots
from experiments.streams import DAY_S, LABEL, STREAMS, TIME, auc, load_streams, log_loss, times_s

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.base.arrays import F32
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout

NAMES = ("Globo", "synthetic")
# Records that are handed over at once, where each is learned from alone; and of a mini-batch.
STEP, BATCH = 4_096, 256

Kind = Literal["goes on", "tiers", "tiers afresh", "batches"]


class Way(NamedTuple):
    """sync_s: how old the weights may be that predict, in event time.

    kind: goes on: one model, example by example. batches: the same, by
    mini-batches. tiers: that of the last midnight, frozen, with a logistic regression over it that learns online by FTRL; afresh: which
    begins anew over each.
    """

    name: str
    sync_s: int
    kind: Kind = "goes on"


WAYS = (
    Way("online, synced daily", DAY_S),
    Way("… hourly", 3_600),
    Way("… every 10 minutes", 600),
    Way("mini-batches, every 10 minutes", 600, "batches"),
    Way("daily base model + FTRL, hourly", 3_600, "tiers"),
    Way("daily base model + FTRL, every 10 minutes", 600, "tiers"),
    Way("… FTRL reset daily", 600, "tiers afresh"),
)


# The place of the one that others are compared with.
DAILY = 0


class MidnightBase:
    """A base model that is updated only at midnight. See trilith.model.stages.tiers.FrozenBases."""

    def __init__(self, model: OnlineModel) -> None:
        self.number, self.model = 1, model
        self.layout: FeatureLayout = model.layout

    def logits(self, batch: Batch) -> F32:
        return self.model.logits(batch)

    def get_base_model(self, number: int) -> MidnightBase:
        del number
        return self

    def newest_model_number(self) -> int:
        return self.number


class Learner:
    """Learns the records of a stream in one of the ways. cost_s: processor seconds that this took."""

    def __init__(self, shown: pa.RecordBatch, way: Way) -> None:
        self.cost_s = 0.0
        self._shown, self._way = shown, way
        self._base: MidnightBase | None = None
        if way.kind.startswith("tiers"):
            self._base = MidnightBase(self._new())
        self._model = self._new()  # over the base, if there is one
        self._learned = self._midnight = 0

    def advance(self, to: int, *, is_midnight: bool) -> None:
        """Learn all records before this one."""
        began_s = time.process_time()
        step = BATCH if self._way.kind == "batches" else STEP
        _learn(self._model, self._shown.slice(self._learned, to - self._learned), step)
        self._learned = to
        if self._base is not None and is_midnight:
            _learn(self._base.model, self._shown.slice(self._midnight, to - self._midnight), STEP)
            self._base.number += 1
            self._midnight = to
            if self._way.kind == "tiers afresh":
                self._model = self._new()
        self.cost_s += time.process_time() - began_s

    def predict(self, begin: int, end: int) -> F32:
        """The probabilities of some records."""
        starts = range(begin, end, STEP)
        shown = (self._shown.slice(start, min(STEP, end - start)) for start in starts)
        return np.concatenate([self._model.predict(records) for records in shown])

    def _new(self) -> OnlineModel:
        names = [name for name in self._shown.schema.names if name not in (LABEL, TIME)]
        job: dict[str, Any] = {"model": {"kind": "fm", "dim": 8}, "train": {}}
        if self._base is not None:
            optimizer = {"kind": "ftrl", "alpha": 0.5}
            job = {
                "model": {"kind": "logistic"},
                "tables": {"default": {"optimizer": optimizer}},
                "train": {"initial_bias": 0},
            }
        if self._way.kind == "batches":
            job["train"] = {"grain": "batch", "batch_size": BATCH}
        features = [{"name": name, "kind": "categorical"} for name in names]
        return OnlineModel(self._base, features=features, label={"column": LABEL}, **job)


def run(stream: str, way: Way, seed: int, part: int) -> tuple[float, float, float]:
    """AUC and log loss from the second day on, and processor seconds. The records of each period are predicted, then learned."""
    shown = STREAMS[stream](seed, part)
    days, periods = times_s(shown) // DAY_S, times_s(shown) // way.sync_s
    first = int(np.searchsorted(days, 1))
    learner, day, predicted = Learner(shown, way), 0, []
    borders = np.flatnonzero(np.diff(periods)) + 1
    for begin, end in pairwise([*borders[borders >= first].tolist(), shown.num_rows]):
        learner.advance(begin, is_midnight=days[begin] > day)
        predicted.append(learner.predict(begin, end))
        day = days[begin]
    found = np.concatenate(predicted)
    return auc(found, shown[first:]), log_loss(found, shown[first:]), learner.cost_s


def _learn(model: OnlineModel, records: pa.RecordBatch, step: int) -> None:
    for begin in range(0, records.num_rows, step):
        model.learn(records.slice(begin, step))


def find(effort: Effort) -> Finding:
    found = each(run, NAMES, WAYS, effort.seeds, [load_streams(NAMES, effort)])[..., 0, :]
    figure, every = panels(NAMES, "log loss vs. daily sync")
    names, tables = [way.name for way in WAYS], []
    for axes, stream, by_way in zip(every, NAMES, found, strict=True):
        gains = [gain(result[:, 1], by_way[DAILY, :, 1]) for result in by_way]
        plot_dots(axes, names, gains, named=axes is every[0])
        rows = [
            (
                name,
                mean(result[:, 0], 3),
                mean(result[:, 1], 3),
                against,
                f"{result[:, 2].mean():.1f} s",
            )
            for name, result, against in zip(names, by_way, gains, strict=True)
        ]
        tables.append(
            Table((stream, "AUC", "log loss", "log loss vs. daily sync", "CPU time"), rows)
        )
    return Finding(tables, figure)


if __name__ == "__main__":
    main("spectrum")
