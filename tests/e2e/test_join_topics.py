"""trilith join over topics of a broker, started several times."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from tests.ingest.joiner.reference import Action, Impression
from tests.ingest.kafka.broker import broker, make_topic, produce
from trilith.cli.app import app
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.source import KafkaTopicSource, KafkaView

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

pytest.importorskip("confluent_kafka")

S = 1_000_000
SHOWN = [Impression(f"r{i // 4}", i % 4, i * S) for i in range(200)]
ACTED = [Action(one.request_id, one.item, one.event_ts_us + S, "click") for one in SHOWN[::3]]


def send(servers: str, topic: str, each: Sequence[Impression] | Sequence[Action]) -> None:
    for partition in range(2):
        values = [json.dumps(asdict(one)).encode() for one in each[partition::2]]
        produce(servers, topic, values, partition)


@pytest.mark.system
def test_topics_are_joined_once_however_often_the_joiner_starts(tmp_path: Path) -> None:
    with broker() as servers:
        for topic, partitions in (("impressions", 2), ("actions", 2), ("examples", 1)):
            make_topic(servers, topic, partitions)
        send(servers, "impressions", SHOWN)
        send(servers, "actions", ACTED)
        join = {"kafka": {"servers": servers}, "labels": {"click": {"window": "10s"}}}
        job = write_job(tmp_path, join=join)
        for _ in range(2):
            result = CliRunner().invoke(app, ["join", str(job), "--to-end"])
            assert result.exit_code == 0, result.output
        view = KafkaView(columns=("request_id", "item", "click"), follow=False)
        read = KafkaTopicSource(KafkaTopic(servers, "examples"), view).read("examples/0", 0)
        found = Counter(
            (row["request_id"], row["item"], row["click"])
            for chunk in read
            for row in chunk.columns.to_pylist()
        )
    clicked = {(one.request_id, one.item) for one in ACTED}
    shown = [(one.request_id, one.item) for one in SHOWN]
    assert found == Counter((*one, int(one in clicked)) for one in shown)
