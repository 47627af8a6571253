"""Delay compensation of rows and dense variables."""

from __future__ import annotations

from collections import deque

import numpy as np
import pytest

from tests.ps.net.frames import round_trip
from trilith.ps.client import RoutingClient
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.dense.store import DenseStore
from trilith.ps.exchange import messages
from trilith.ps.messages import Origin, Push, RowGradients
from trilith.ps.optimizers import AdaGrad, Adam, FtrlProximal, Kalman, RunningMean, Sgd
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.delay import correct_stale_gradients, row_dot_products
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

FIELDS = 6


def test_correction_matches_the_outer_product_hessian():
    rng = np.random.default_rng(1)
    grads, pulled = rng.normal(0, 0.3, (2, 50, 5)).astype(np.float32)
    now = pulled + rng.normal(0, 0.02, pulled.shape).astype(np.float32)
    counts = np.full(50, 100, np.uint32)
    given = RowGradients(
        np.arange(50, dtype=np.uint64), grads, counts, row_dot_products(grads, pulled)
    )
    expected = [
        g + FIELDS * np.outer(g, g) @ move for g, move in zip(grads, now - pulled, strict=True)
    ]
    np.testing.assert_allclose(
        correct_stale_gradients(given, now, FIELDS).grads, expected, atol=1e-5
    )
    assert correct_stale_gradients(given, pulled, FIELDS).grads.tobytes() == grads.tobytes()


def test_delay_compensation_clips_the_curvature_and_the_gradient_scale():
    grads, counts = np.full((3, 1), 2, np.float32), np.full(3, 4, np.uint32)
    given = RowGradients(np.arange(3, dtype=np.uint64), grads, counts, np.zeros(3, np.float32))
    # Four examples have a curvature of at most 1, although the squared gradient is 4.
    found = correct_stale_gradients(given, np.array([[0.5], [9], [-9]], np.float32), 1)
    assert found.grads.tolist() == [[2.5], [4], [-2]]


@pytest.mark.parametrize("gradient", [0.0, 1e-30, 1e15])
@pytest.mark.parametrize("move", [-1e30, 1e30])
def test_compensated_gradient_is_at_most_twice_the_original(gradient, move):
    grads = np.full((1, 3), gradient, np.float32)
    given = RowGradients(
        np.ones(1, np.uint64), grads, np.ones(1, np.uint32), np.zeros(1, np.float32)
    )
    found = correct_stale_gradients(given, np.full((1, 3), move, np.float32), FIELDS).grads
    assert (np.abs(found) <= 2 * grads).all()


@pytest.mark.parametrize("optimizer", [Sgd(), AdaGrad(), Adam(), FtrlProximal()])
def test_concurrent_pushes_equal_the_dense_step_of_one_large_batch(optimizer):
    rng = np.random.default_rng(2)
    many, single = (DenseStore([DenseSpec("w", (7,), optimizer, 0.1)], seed=1) for _ in range(2))
    for step in range(3):
        grads = rng.normal(size=(4, 7)).astype(np.float32)
        for at, grad in enumerate(grads):
            many.apply({"w": grad}, Origin((4 * step,), 0.25 * (1 + step), FIELDS), 4 * step + at)
        single.apply({"w": grads.mean(axis=0)})
    np.testing.assert_allclose(many.export()["w"].weights, single.export()["w"].weights, atol=1e-6)
    np.testing.assert_allclose(many.export()["w"].state, single.export()["w"].state, atol=1e-5)


def test_running_means_count_every_push():
    store = DenseStore([DenseSpec("rate", (2,), RunningMean())], seed=1)
    for version, mean in enumerate((0.0, 1.0)):
        store.apply({"rate": np.float32([10, mean])}, Origin((0,), 0.5, FIELDS), version)
    assert store.copy_weights()["rate"].tolist() == [20, 0.5]


def test_a_delayed_push_does_not_undo_a_restored_variable():
    store, other = (DenseStore([DenseSpec("w", (1,), Sgd(1.0))], seed=1) for _ in range(2))
    store.apply({"w": np.float32([1])}, Origin((0,), 1.0, FIELDS), 0)
    other.apply({"w": np.float32([-10])})
    store.restore(other.export())
    store.apply({"w": np.float32([1])}, Origin((0,), 1.0, FIELDS), 1)
    assert store.copy_weights()["w"].tolist() == [9]


def trained(workers, *, compensates):
    """Return the log loss of logistic regression on two shards, and their gradient delay."""
    table = TableSpec("t", 1, Kalman(fields=FIELDS), Initializer())
    shards = [Shard(ShardSpec("m", (table,), shard=number)) for number in range(2)]
    client, rng = RoutingClient(shards), np.random.default_rng(3)
    truth, in_flight, losses = rng.normal(0, 0.5, 4 * FIELDS), deque(), []
    for at in range(300):
        ids = rng.integers(0, 4, (256, FIELDS)) + 4 * np.arange(FIELDS)
        labels = rng.random(256) < 1 / (1 + np.exp(-truth[ids].sum(1)))
        fids, places, counts = np.unique(
            ids.astype(np.uint64), return_inverse=True, return_counts=True
        )
        pulled = client.begin_pull({"t": fids}, dense=True).result()
        rows = pulled.rows["t"]
        p = 1 / (1 + np.exp(-rows[places.reshape(ids.shape), 0].sum(1).clip(-15, 15)))
        losses.append(-np.log(np.where(labels, p, 1 - p)).mean())
        grads = np.bincount(places.ravel(), np.repeat(p - labels, FIELDS)).astype(np.float32)[
            :, None
        ]
        own = row_dot_products(grads, rows) if compensates else None
        gradients = {"t": RowGradients(fids, grads, counts.astype(np.uint32), own)}
        origin = Origin(pulled.versions, 1.0, FIELDS)
        in_flight.append(Push((Span("p", at, at + 1),), 0, rows=gradients, origin=origin))
        if len(in_flight) == workers:
            client.push(in_flight.popleft())
    return np.mean(losses[100:]), shards[1].gradient_delay


def test_sixteen_delayed_workers_diverge_only_without_compensation():
    alone, no_delay = trained(1, compensates=True)
    many, delay = trained(16, compensates=True)
    assert (no_delay, round(delay)) == (0, 15)
    assert many < 1.02 * alone
    assert trained(16, compensates=False)[0] > 1.2 * alone


def test_delayed_push_round_trips_through_serialization():
    grads = np.ones((3, 2), np.float32)
    rows = RowGradients(
        np.arange(3, dtype=np.uint64), grads, np.ones(3, np.uint32), np.float32([1, 2, 3])
    )
    push = Push((Span("p", 0, 1),), 0, rows={"t": rows}, origin=Origin((7,), 0.25, FIELDS))
    found = messages.decode_push(round_trip(messages.encode_push(push)))
    assert found.origin == push.origin
    assert found.rows["t"].projections.tolist() == [1, 2, 3]
