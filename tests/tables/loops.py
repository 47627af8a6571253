"""A small training loop on a TableSession, whose every gradient depends on the rows that it has read."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from trilith.cluster.coordinator.state.loop import SILENT_S
from trilith.ps.exchange.loop_messages import encode_step
from trilith.ps.exchange.messages import decode_receipts
from trilith.ps.exchange.rounds import call_all_shards
from trilith.ps.messages import RowGradients
from trilith.ps.shard.buckets import even_shard_map, fid_buckets
from trilith.tables.connection import Connection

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


def send_only_to_first_shard(monkeypatch, then):
    """Make the next step reach only shard 0 of 2, and then call `then`, whose exception the writer gets."""

    def send(connection, step, token):
        monkeypatch.undo()
        rows = {}
        for table, part in step.rows.items():
            is_own = even_shard_map(2)[fid_buckets(part.fids)] == 0
            rows[table] = gradients_of(part.fids[is_own], part.grads[is_own])
        message = encode_step(replace(step, rows=rows), token)
        call_all_shards(connection._leaders()[:1], message, decode_receipts)
        then()

    monkeypatch.setattr(Connection, "send_step", send)


def kill_writer(session):
    """End a writer as a kill would, without a word to the job."""
    session._writer._connection.writer = ""
    session._writer.close()


def let_writer_fall_silent(job, session):
    """Kill a writer, and skip the time until the job counts it as gone."""
    kill_writer(session)
    job.run.coordinator.job.loop.heard_s -= SILENT_S
