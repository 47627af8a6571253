"""A feed that reads files, which may lack its label."""

import json

import numpy as np
import pyarrow as pa
import pytest

import trilith
from tests.ingest.kafka.broker import broker, make_topic, produce
from trilith.ingest.arrow import concat_batches
from trilith.job.data_notes.data_facts import profile_data
from trilith.job.planner import resolve_plan
from trilith.job.schema.job_file import load_job

pytestmark = pytest.mark.system

EVENTS = "user,item\nada,1\nbo,2\n"


def job_of(folder, *texts):
    for number, text in enumerate(texts):
        (folder / f"{number}.csv").write_text(text)
    return {
        "job": "shop",
        "source": {"format": "csv", "path": str(folder / "*.csv")},
        "event_time": {"records_per_s": 1},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "recommender", "user": "user", "item": "item"},
        "label": {"column": "click"},
        "admin": "off",
        "status_page": "off",
    }


def test_the_label_is_read_although_the_first_and_last_files_lack_it(tmp_path):
    job = trilith.Job(
        job_of(tmp_path, EVENTS, "user,item,click\ncy,1,0\ncy,2,1\n", "user,item\ndi,3\n")
    )
    job.train()
    assert {*job.model.recommend("cy").items} == {"1", "3"}


def test_a_record_with_a_position_is_quarantined_if_its_file_has_no_label(tmp_path):
    job = trilith.Job(
        job_of(tmp_path, EVENTS + "cy,3\n" * 200, "user,item,clicked,position\ncy,1,0,0\n")
    )
    found = job.train()
    assert found.quarantined == {"label 'click' is missing, but the record has a position": 1}
    # A stream may lack the column altogether.
    examples = job.model._require_engine("test").spec.examples
    records = pa.RecordBatch.from_pydict({"user": [1], "item": [1], "position": [0]})
    assert len(examples.assemble(records, np.zeros(1, np.int64)).bad_rows) == 1


def test_served_inputs_are_read_from_a_kafka_topic(tmp_path):
    pytest.importorskip("confluent_kafka")
    with broker() as servers:
        make_topic(servers, "examples", 1)
        job = job_of(tmp_path) | {
            "source": {"format": "kafka", "servers": servers, "topic": "examples", "follow": False},
            "event_time": {"column": "event_ts_us", "unit": "us"},
            "label": None,
            "labels": [{"column": "click"}, {"column": "buy"}],
            "join": {
                "kafka": {"servers": servers},
                "labels": {"click": {"window": "1m"}, "buy": {"window": "1d"}},
            },
            "serve": {"impressions": {}},
        }
        record = {"user": 1, "item": 2, "click": 1, "event_ts_us": 1, "feed: position": -0.5}
        records = [record | {"feed: next event": value} for value in (3, None, 1e99)]
        produce(servers, "examples", [json.dumps(record).encode() for record in records])
        (path := tmp_path / "job.yaml").write_text(json.dumps(job))
        plan = resolve_plan(load_job(path))
        columns = concat_batches([chunk.columns for chunk in plan.source.read("examples/0", 0)])
    assert columns.schema.names.count("tally_label") == 1
    assembled = plan.examples.assemble(columns, np.zeros(3, np.int64))
    inputs = assembled.batch.impressions.inputs[:, :2]
    np.testing.assert_array_equal(inputs, [[-0.5, 3], [-0.5, np.nan]])
    assert [bad.row for bad in assembled.bad_rows] == [2]


def test_na_is_treated_as_a_missing_label_and_position(tmp_path):
    text = "user,item,click,position\n,1,NA,NA\nada,2,NA,NA\nada,1,0,0\n"
    found = trilith.Job(job_of(tmp_path, text)).train()
    assert (found.examples, found.catalog_updates, found.quarantined) == (2, 1, {})


@pytest.mark.parametrize(
    ("text", "positives", "warns"),
    [
        ("user,item,clicked\nada,1,0\nada,2,1\n", None, True),
        ("user,item,click\nada,1,0\nada,2,1\n", 1, False),
        ("user,item,click\nada,1,0\nada,2,\n", None, False),
        ("user,item\n,1\n,2\n", None, False),
    ],
)
def test_validation_distinguishes_impressions_from_events(tmp_path, text, positives, warns):
    (path := tmp_path / "job.yaml").write_text(json.dumps(job_of(tmp_path, text)))
    found = profile_data(resolve_plan(load_job(path)))
    assert found.positives == positives
    assert any("have no column click" in note for note in found.notes) == warns


def test_feed_without_impressions_is_evaluated_on_its_recommendations():
    model = trilith.Model("recommender", label="click")
    model.fit({"user": [n // 2 for n in range(200)], "item": [7, 9] * 100})
    assert model.metrics["verdict"].startswith("Recommends")
