"""The filter of ps.optimizers.Kalman in plain Python and float64, and examples for it."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from tests.ps.optimizer_reference import embedding_rate, embedding_variance
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.kernels.losses import (
    FAKE_NEGATIVE_CALIBRATION,
    FAKE_NEGATIVE_WEIGHTED,
    LOGISTIC,
    POISSON,
    SQUARED,
    WEIGHTED_LOGISTIC,
)
from trilith.ps.messages import ExamplePush
from trilith.ps.optimizers import BASE_RATE, GAINS, AdaGrad, Kalman, RunningMean, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32, F64


FIELDS, INPUTS = 3, 2
SPEC = Kalman(fields=FIELDS + INPUTS, gain_rate=1e-2)
START = Initializer("normal", 0.1, leading_zeros=1)
RATE = RunningMean(group=2, horizon=1e6, prior=1.0, start=0.5)


def shard_of(dim: int, slots: tuple[SlotPolicy, ...] = ()) -> Shard:
    table = TableSpec("t", 1 + dim, SPEC, START if dim else Initializer(), slots, 5_000)
    dense = (
        DenseSpec("linear", (1 + INPUTS,), AdaGrad()),
        DenseSpec(GAINS, (1 + FIELDS, 2), Sgd()),
        DenseSpec(BASE_RATE, (2,), RATE),
        DenseSpec("amounts", (3,), RunningMean(group=3, horizon=1e6)),
    )
    return Shard(ShardSpec("m", (table,), dense))


@dataclass
class Row:
    """One fid: weight, vector, variance of the weight, its trace, current and initial variance of the vector."""

    w: float
    v: F64
    variance: float
    trace: float
    spread: float
    initial: float


@dataclass
class Filter:
    """What ps.optimizers.Kalman describes, one example at a time."""

    dim: int
    start: Shard
    admit_after: int = 1
    loss: int = LOGISTIC
    rows: dict[int, Row] = field(default_factory=dict)
    seen: dict[int, int] = field(default_factory=dict)
    gains: list[list[float]] = field(default_factory=lambda: [[1.0, 0.0] for _ in range(FIELDS)])
    dense: F64 = field(default_factory=lambda: np.zeros(1 + INPUTS))
    squares: F64 = field(default_factory=lambda: np.full(1 + INPUTS, AdaGrad().initial_accumulator))
    count: float = 0.0
    rate: float = 0.5
    mean: float = 0.0
    spread: float = 0.0

    def row(self, fid: int) -> Row | None:
        if fid not in self.rows:
            self.seen[fid] = self.seen.get(fid, 0) + 1
            if self.seen[fid] < self.admit_after:
                return None
            weights = self.start.pull({"t": np.array([fid], np.uint64)})["t"][0].astype(float)
            first = SPEC.variance / SPEC.fields
            pairs = SPEC.fields * (SPEC.fields - 1) / 2
            spread = math.sqrt(SPEC.interaction / pairs / self.dim) if self.dim else 0.0
            self.rows[fid] = Row(weights[0], weights[1:], first, 0.0, spread, spread)
        return self.rows[fid]

    def learn(
        self, fields: list[list[tuple[int, float]]], inputs: F64, label: float, weight: float
    ) -> float:
        own = [[(self.row(fid), x) for fid, x in ids] for ids in fields]
        found = [[(row, x) for row, x in ids if row is not None] for ids in own]
        gains = [gain for gain, _ in self.gains]
        features = np.array([1.0, *inputs])
        pooled = [sum((x * r.v for r, x in ids), np.zeros(self.dim)) for ids in found]
        total = sum(pooled, np.zeros(self.dim))
        rate = self.rate
        if self.loss == FAKE_NEGATIVE_WEIGHTED:
            rate = min(rate / (1 - min(rate, 0.5)), (1 + rate) / 2)
        logit = float(self.dense @ features)
        logit += (
            math.log(rate / (1 - rate)) if self.count and self.loss < WEIGHTED_LOGISTIC else 0.0
        )
        logit += sum(r.w * x for ids in found for r, x in ids)
        logit += 0.5 * float(total @ total - sum(p @ p for p in pooled))
        distances = [float((total - p) @ (total - p)) for p in pooled]
        unsure = sum(
            g * r.variance * x**2 + r.spread * x**2 * d
            for g, d, ids in zip(gains, distances, found, strict=True)
            for r, x in ids
        )
        if self.loss >= WEIGHTED_LOGISTIC:
            prediction, error, curvature, distance = self.regression_terms(logit, label, weight)
            self.step(
                found,
                pooled,
                total,
                distances,
                gains,
                features,
                error,
                curvature,
                unsure,
                distance,
                weight,
            )
            return prediction
        p = 1 / (1 + math.exp(-logit))
        by_prediction = 1.0
        if self.loss == FAKE_NEGATIVE_WEIGHTED:  # Ktena et al. 2019, equation 9
            by_prediction = 1 + p if label else (1 - p) * (1 + p)
        curvature = weight * by_prediction * p * (1 - p)
        error = weight * by_prediction * (p - label)
        self.count += weight
        self.rate += weight / (self.count + 1) * (label - self.rate)
        self.step(
            found,
            pooled,
            total,
            distances,
            gains,
            features,
            error,
            curvature,
            unsure,
            math.inf,
            weight,
        )
        return min(p / (1 - p), 1.0) if self.loss == FAKE_NEGATIVE_CALIBRATION else p

    def regression_terms(
        self, score: float, label: float, weight: float
    ) -> tuple[float, float, float, float]:
        """Of a label that is a number: prediction, slope and curvature, and how far up the label is."""
        if self.loss == SQUARED:
            prediction = self.mean + math.sqrt(self.spread) / 2 * score
        else:
            prediction = math.exp(score) * (max(self.mean, 1e-12) if self.count else 1.0)
        before, self.count = self.mean, self.count + weight
        share = weight / self.count
        self.mean += share * (label - before)
        if self.loss == SQUARED:
            self.spread += share * ((label - before) * (label - self.mean) - self.spread)
            deviation = math.sqrt(self.spread)
            standard = (label - self.mean) / deviation if deviation else 0.0
            return prediction, weight / 2 * (score / 2 - standard), weight / 4, math.inf

        def variance(mean: float) -> float:
            return mean if self.loss == POISSON else mean * (1 + mean)

        least = max(prediction, 0.1 * self.mean, 1e-12)
        noise = (label - prediction) ** 2 / variance(least) if self.count > weight else 1.0
        self.spread += share * (noise - self.spread)
        mean = math.exp(score) * max(self.mean, 1e-12)
        weight *= mean / variance(mean) / max(self.spread, 1e-12)
        distance = math.log(label / mean) if label > mean else math.inf
        return prediction, weight * (mean - label), weight * mean, distance

    def step(
        self,
        found: list[list[tuple[Row, float]]],
        pooled: list[F64],
        total: F64,
        distances: list[float],
        gains: list[float],
        features: F64,
        error: float,
        curvature: float,
        unsure: float,
        farthest: float,
        weight: float,
    ) -> None:
        damped, flat = error / (1 + curvature * unsure), curvature / (1 + curvature * unsure)
        fading = curvature
        if self.loss >= WEIGHTED_LOGISTIC:
            fading = min(curvature, (weight / 4) ** 2 / curvature)
        if -damped * unsure > farthest:
            damped = -farthest / unsure
        first = SPEC.variance / SPEC.fields
        redundancy = max(1.0, 1 + SPEC.redundancy * (SPEC.fields - 2))
        for f, ids in enumerate(found):
            slope = error * sum(r.trace * x for r, x in ids)
            gain, mean = self.gains[f]
            mean += max(1e-3, 1 / (self.count + 1)) * (slope**2 - mean)
            move = np.clip(SPEC.gain_rate * slope / math.sqrt(mean + 1e-20), -0.1, 0.1)
            self.gains[f] = [float(np.clip(gain * (1 - move), 0.05, 7.5)), mean]
            for r, x in ids:
                variance = gains[f] * r.variance
                seen = x**2 * flat * variance
                step = variance * x * damped
                r.w -= step
                r.trace = r.trace * max(1 - seen, 0.0) - step
                added = SPEC.forgetting / SPEC.fields * first**2 * fading * x**2
                r.variance = min(r.variance / (1 + redundancy * seen) + added, first)
                if self.dim:
                    rate = embedding_rate(SPEC, r.initial, r.spread)
                    r.v -= rate * x * damped * (total - pooled[f])
                    lowered = r.spread / (1 + rate * x**2 * flat * distances[f] / self.dim)
                    alignment = x * damped * float(r.v @ (total - pooled[f]))
                    r.spread = embedding_variance(SPEC, r.initial, r.spread, lowered, alignment)
        gradient = damped * features
        self.squares += gradient**2
        self.dense -= AdaGrad().learning_rate * gradient / np.sqrt(self.squares)


@dataclass
class Log:
    """Examples of three fields; ragged: a field has 0 to 3 fids, pooled by their mean; else one each."""

    seed: int
    size: int
    ragged: bool
    weighted: bool

    def __post_init__(self) -> None:
        rng = np.random.default_rng(self.seed)
        shape = (self.size, FIELDS)
        self.lengths = rng.integers(0, 4, shape) if self.ragged else np.ones(shape, np.int64)
        self.fields: list[list[list[tuple[int, float]]]] = [
            [
                [
                    (int(i) | (f + 1) << 48, 1 / n)
                    for i in rng.choice(12, size=n, replace=False).tolist()
                ]
                for f, n in enumerate(row)
            ]
            for row in self.lengths.tolist()
        ]
        self.inputs: F32 = rng.standard_normal((self.size, INPUTS), dtype=np.float32)
        self.labels: F32 = (rng.random(self.size) < 0.3).astype(np.float32)
        weights = rng.choice(np.array([0.5, 1, 3], np.float32), self.size)
        self.weights: F32 = weights if self.weighted else np.ones(self.size, np.float32)

    def examples(self, begin: int, end: int) -> ExamplePush:
        ids = [pair for row in self.fields[begin:end] for entries in row for pair in entries]
        starts = np.concatenate([[0], np.cumsum(self.lengths[begin:end])]).astype(np.int64)
        return ExamplePush(
            (Span("p", begin, end),),
            event_ts_us=0,
            generation=0,
            table="t",
            dense="linear",
            fids=np.array([fid for fid, _ in ids], np.uint64),
            offsets=starts[::FIELDS].copy(),
            values=np.array([x for _, x in ids], np.float32) if self.ragged else None,
            inputs=self.inputs[begin:end],
            labels=self.labels[begin:end],
            fields=FIELDS,
            field_offsets=starts if self.ragged else None,
            importance=self.weights[begin:end] if self.weighted else None,
        )
