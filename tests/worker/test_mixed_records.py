"""Whole jobs train on streams that mix examples with other kinds of record."""

import numpy as np
import pyarrow as pa
import pytest

import trilith
from trilith.base.clock import ManualClock
from trilith.ingest.log.writer import LogWriter
from trilith.recommend.model.label_model import LabelModel
from trilith.worker.stream.replay import FIRST_REPLAY

pytestmark = pytest.mark.system

JOB = {
    "job": "mixed",
    "event_time": {"column": "time", "unit": "s"},
    "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
    "model": {"kind": "fm"},
    "label": {"column": "click"},
    "admin": "off",
    "status_page": "off",
}


def impressions(count):
    users, items, draws = np.random.default_rng(0).integers(10, size=(3, count)).tolist()
    return [
        {"user": user, "item": item, "click": int(draw < 4), "time": 1_700_000_000 + 20 * row}
        for row, (user, item, draw) in enumerate(zip(users, items, draws, strict=True))
    ]


def train_on_log(folder, records, unique=None, **keys):
    with LogWriter(folder / "0", ManualClock()) as writer:
        writer.append(pa.RecordBatch.from_pylist(records))
    source = {"format": "log", "path": str(folder), "follow": False, "unique": unique}
    job = trilith.Job(JOB | {"source": source} | keys)
    return job.train(), job.model


def test_a_label_delay_on_a_joiners_log_trains_and_counts_only_its_examples(tmp_path):
    keys = {
        "label": {"column": "click", "delay": "2m"},
        "serve": {"recommend": {"item": "item", "selection": {"user": "user", "repeats": True}}},
    }
    digests = set()
    for item in (1, 2):  # the two logs differ only in the joiner's views and actions
        marks = [{"tally": "shown", "item": item}, {"tally": "acted", "item": item}]
        marks += [{"tally": "not"}, {"tally": "outside", "click": None}]
        records = [shown | mark for shown in impressions(40) for mark in marks]
        progress, model = train_on_log(tmp_path / str(item), records, **keys)
        assert (progress.examples, progress.quarantined) == (40, {})
        digests.add(model.digest())
    assert len(digests) == 1


def test_a_feed_counts_each_click_and_trains_each_further_label_once_in_interleaved_slates(
    monkeypatch,
):
    trained, train = [], LabelModel.train

    def record_labels(model, pairs, labels, *arguments):
        trained.extend(labels[~np.isnan(labels)].tolist())
        return train(model, pairs, labels, *arguments)

    monkeypatch.setattr(LabelModel, "train", record_labels)
    records = [
        shown | {"request_id": row // 8 * 2 + row % 2, "buy": shown["click"] * (row % 3 == 0)}
        for row, shown in enumerate(impressions(200))
    ]
    kind = {"kind": "recommender", "user": "user", "item": "item"}
    keys = {"features": [], "time": JOB["event_time"], "batch_size": 16}
    labels = [{"column": "click"}, {"column": "buy", "given": "click"}]
    one, several = (
        trilith.Model(kind, label=label, **keys).fit(records) for label in ("click", labels)
    )
    assert several.metrics["log_loss"] == one.metrics["log_loss"]
    assert trained == [record["buy"] for record in records if record["click"]]


def test_duplicates_are_dropped_from_batches_with_replayed_examples_and_pair_counts(tmp_path):
    count = FIRST_REPLAY + 1_000
    records = [shown | {"id": row - row % 10 // 9} for row, shown in enumerate(impressions(count))]
    progress, _ = train_on_log(tmp_path, records, unique="id", pairs="auto", train={"replay": 0.2})
    assert (progress.examples, progress.quarantined) == (count - count // 10, {})
