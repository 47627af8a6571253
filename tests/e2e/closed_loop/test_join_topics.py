"""`trilith join` joins Kafka topics across restarts."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import asdict
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from tests.ingest.joiner.reference import Action, Impression
from tests.ingest.kafka.aborts import hide_aborted_messages
from tests.ingest.kafka.broker import CALL_TIMEOUT_S, broker, make_topic, produce
from trilith.cli.app import app
from trilith.ingest.kafka.connection import KafkaTopic
from trilith.ingest.kafka.sink import KafkaSink, _Number
from trilith.ingest.kafka.source import KafkaSettings, KafkaTopicSource

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

pytest.importorskip("confluent_kafka")

S = 1_000_000
SHOWN = [Impression(f"r{i // 4}", i % 4, i * S) for i in range(200)]
ACTED = [
    Action(impression.request_id, impression.item, impression.event_ts_us + S, "click")
    for impression in SHOWN[::3]
]


def send(servers: str, topic: str, events: Sequence[Impression] | Sequence[Action]) -> None:
    for partition in range(2):
        values = [json.dumps(asdict(event)).encode() for event in events[partition::2]]
        produce(servers, topic, values, partition)


def examples(servers: str, settings: dict[str, str]) -> Counter:
    view = KafkaSettings(columns=("request_id", "item", "click"), follow=False)
    read = KafkaTopicSource(KafkaTopic(servers, "examples", settings), view).read("examples/0", 0)
    rows = (row for chunk in read for row in chunk.columns.to_pylist())
    return Counter((row["request_id"], row["item"], row["click"]) for row in rows)


class CrashError(Exception):
    """The joiner's process ends here."""


@pytest.mark.slow
def test_topics_are_joined_once_despite_restarts_and_aborted_transactions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_aborted_messages(monkeypatch)
    # The joiner crashes after the first record of a transaction, and then after its last record.
    crashes, aborted, send_one = [0, -1], [], KafkaSink._produce

    def send_and_crash(sink: KafkaSink, value: bytes, number: bytes) -> None:
        send_one(sink, value, number)
        _, index, count = _Number.unpack(number)
        if crashes and index == crashes[0] % count:
            assert sink._producer.flush(CALL_TIMEOUT_S) == 0
            aborted.append(index + 1)
            del crashes[0]
            raise CrashError

    monkeypatch.setattr(KafkaSink, "_produce", send_and_crash)
    with broker() as servers:
        for topic, partitions in (("impressions", 2), ("actions", 2), ("examples", 1)):
            make_topic(servers, topic, partitions)
        send(servers, "impressions", SHOWN)
        send(servers, "actions", ACTED)
        join = {"kafka": {"servers": servers}, "labels": {"click": {"window": "10s"}}}
        job = write_job(tmp_path, join=join)
        for crashed in (True, True, False, False):
            result = CliRunner().invoke(app, ["join", str(job), "--to-end"])
            assert (result.exit_code != 0) == crashed, result.output
        found = examples(servers, {})
        written = examples(servers, {"isolation.level": "read_uncommitted"})
    assert not crashes
    assert written.total() == len(SHOWN) + sum(aborted)
    clicked = {(action.request_id, action.item) for action in ACTED}
    shown = [(impression.request_id, impression.item) for impression in SHOWN]
    assert found == Counter((*key, int(key in clicked)) for key in shown)
