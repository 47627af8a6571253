"""A small training loop on a TableSession, whose every gradient depends on the rows that it has read."""

from __future__ import annotations

import numpy as np

from trilith.ps.messages import RowGradients

STEPS = 12
IDS = np.arange(60, dtype=np.uint64)
SLOTS = {"default": 1, "items": 2}


def fids(table, ids=IDS):
    return np.uint64(SLOTS[table] << 48) | np.asarray(ids, np.uint64)


def gradients_of(keys, grads):
    return RowGradients(keys, grads.astype(np.float32), np.ones(len(keys), np.uint32))


def batch_fids(step):
    random = np.random.default_rng(step)
    return {table: fids(table, random.choice(IDS, 20, replace=False)) for table in SLOTS}


def batch_gradients(session, step):
    keys = batch_fids(step)
    rows = session.read(keys)
    return {
        table: gradients_of(keys[table], np.sin(100 * rows[table].weights + step)) for table in keys
    }


def train(session, begin, end):
    for step in range(begin, end):
        session.step(batch_gradients(session, step), examples=20)


def all_rows(session):
    """Return the weights and kinds of all IDs as plain lists, so that == compares them exactly."""
    rows = session.read({table: fids(table) for table in SLOTS})
    return {table: (part.weights.tolist(), part.kinds.tolist()) for table, part in rows.items()}


def shard_steps(job):
    leaders = job.run.coordinator.job.leaders.by_shard()
    return [leaders[shard].instance.port.positions().get("loop", 0) for shard in sorted(leaders)]
