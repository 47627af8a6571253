"""What was shown is written once, as the model saw it, and never in a request's way."""

from __future__ import annotations

import errno
import threading
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from tests.conditions import until
from tests.serving.world import DEADLINE_S, make_world
from trilith.base.errors import PartlyWrittenError
from trilith.base.process_channel import ProcessChannel
from trilith.ingest.arrow import concat_batches
from trilith.ingest.errors import LogWriteError, RecordsError
from trilith.serving.client import PredictClient
from trilith.serving.config import ImpressionSettings
from trilith.serving.errors import ServingError
from trilith.serving.multiprocess.impression_channel import send_impressions, write_impressions
from trilith.serving.server import impressions
from trilith.serving.server.impressions import ImpressionSink
from trilith.serving.server.server import PredictServer

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.serving.prediction import Prediction

pytestmark = pytest.mark.system

CONTEXT = {"user_id": 7, "position": 5}
FULL = LogWriteError("events", OSError(errno.ENOSPC, "No space left on device"))


def ask(
    settings: ImpressionSettings,
    requests: list[tuple[str, list[int]]],
    append: Callable[[pa.RecordBatch], None] | None = None,
) -> tuple[list[dict[str, Any]], list[Prediction], PredictServer]:
    """What is written of some requests (id, items), and their answers."""
    world, written = make_world(), list[pa.RecordBatch]()
    sink = ImpressionSink(settings, append or written.append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        answers = [
            client.predict(CONTEXT, [{"item_id": item} for item in items], request_id=request)
            for request, items in requests
        ]
    return [row for batch in written for row in batch.to_pylist()], answers, server


def test_each_shown_candidate_is_logged_in_rank_order() -> None:
    rows, [first, second], _ = ask(
        ImpressionSettings(item="item_id", top=2), [("a", [1, 2, 3]), ("b", [4])]
    )
    best = first.probabilities.argsort()[::-1][:2]
    assert [(row["request_id"], row["item"]) for row in rows] == [
        ("a", best[0] + 1),
        ("a", best[1] + 1),
        ("b", 4),
    ]
    # It is a feature of this model: it stays as it was used.
    assert {row["position"] for row in rows} == {5}
    assert [row["user_id"] for row in rows] == [7, 7, 7]
    assert rows[0]["score"] == pytest.approx(first.probabilities[best[0]])
    assert rows[2]["score"] == pytest.approx(second.probabilities[0])
    assert {row["propensity"] for row in rows} == {1.0}


def test_request_id_is_generated_if_missing() -> None:
    [row], [response], _ = ask(ImpressionSettings(), [("", [1])])
    assert row["request_id"] == response.request_id != ""
    assert row["item"] == 0


def test_impression_sampling_depends_only_on_the_request() -> None:
    requests = [(str(number), [1, 2]) for number in range(200)]
    rows, _, _ = ask(ImpressionSettings(sample=0.5), requests)
    again, _, _ = ask(ImpressionSettings(sample=0.5), requests)
    chosen = {row["request_id"] for row in rows}
    assert chosen == {row["request_id"] for row in again}
    assert 60 < len(chosen) < 140
    assert len(rows) == 2 * len(chosen)


def test_impression_write_failure_is_counted_and_fails_no_request() -> None:
    called = threading.Event()

    def fail(records: pa.RecordBatch) -> None:
        called.set()
        raise OSError("no space left")

    _, answers, server = ask(ImpressionSettings(), [("a", [1, 2, 3])], fail)
    assert called.is_set()
    assert len(answers[0].probabilities) == 3
    dropped = server.metrics.registry.get_sample_value("trilith_serving_impressions_dropped_total")
    assert dropped == 3


def test_a_full_disk_is_retried_within_the_queue_limit_and_logged_once(monkeypatch, caplog) -> None:
    monkeypatch.setattr(impressions, "_AGAIN_S", 0.001)
    monkeypatch.setattr(impressions, "_MOST_WAITING", 1)
    world, written, failures, has_space = make_world(), [], [], threading.Event()

    def append(records: pa.RecordBatch) -> None:
        if not has_space.is_set():
            failures.append(records)
            raise FULL
        written.extend(records["request_id"].to_pylist())

    sink = ImpressionSink(ImpressionSettings(top=2), append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S, receipts=False) as client,
    ):
        for request in "abc":
            client.predict(CONTEXT, [{"item_id": n} for n in range(5)], request_id=request)
            until(lambda: len(failures) > 2, "a retry")
        has_space.set()
        until(lambda: len(written) == 4, "the writes")
    assert written == [*"aabb"]
    counts = server.request_counts()
    assert (counts.written_impressions, counts.dropped_impressions) == (4, {"write failed": 2})
    [logged] = [record for record in caplog.records if record.name == impressions.logger.name]
    assert "free some disk space" in logged.message
    assert not logged.exc_info


@pytest.mark.parametrize(("error", "attempts"), [(FULL, 3), (RecordsError("too wide"), 1)])
def test_write_is_abandoned_at_its_deadline_or_on_a_permanent_error(
    monkeypatch, error, attempts
) -> None:
    monkeypatch.setattr(impressions, "_AGAIN_S", 0.001)
    world, failures = make_world(), []

    def append(records: pa.RecordBatch) -> None:
        failures.append(records)
        world.clock.advance_s(60.0)
        raise error

    sink = ImpressionSink(ImpressionSettings(), append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        client.predict(CONTEXT, [{"item_id": 1}])
        until(
            lambda: server.request_counts().dropped_impressions == {"write failed": 1}, "the drop"
        )
    assert len(failures) == attempts


@pytest.mark.parametrize(
    ("error", "raised"), [(FULL, OSError), (RecordsError("wide"), ServingError)]
)
def test_write_errors_tell_the_serving_process_whether_to_retry(error, raised) -> None:
    def append(records: pa.RecordBatch) -> None:
        raise error

    ours, end = ProcessChannel.pair()
    parent = threading.Thread(target=write_impressions, args=(ProcessChannel(end), append))
    parent.start()
    with pytest.raises(raised, match=str(error)):
        send_impressions(ours, pa.record_batch({"item": [1]}))
    ours.shutdown()
    parent.join()


def test_long_string_repeated_per_candidate_is_dropped_and_counted() -> None:
    world, written = make_world(), list[pa.RecordBatch]()
    sink = ImpressionSink(ImpressionSettings(), written.append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        long: dict[str, Any] = {**CONTEXT, "country": "x" * 1_000_000}
        short: dict[str, Any] = {**CONTEXT, "country": "x"}
        for request, context, size in (
            ("long", long, 3_000),
            ("long, once", long, 1),
            ("x" * 1_000_000, short, 1),
            ("short", short, 3_000),
        ):
            response = client.predict(context, [{"item_id": 1}] * size, request_id=request)
            assert len(response.probabilities) == size
    assert {row["request_id"] for batch in written for row in batch.to_pylist()} == {"short"}
    dropped = server.metrics.registry.get_sample_value("trilith_serving_impressions_dropped_total")
    assert dropped == 3_002
    assert server.request_counts().dropped_impressions == {"too large": 3_002}


def test_an_oversized_candidate_is_dropped_among_small_ones() -> None:
    world, written = make_world(), list[pa.RecordBatch]()
    sink = ImpressionSink(ImpressionSettings(), written.append)
    candidates = [{"item_id": 1, "country": "x" * 3_000_000}]
    candidates += [{"item_id": 2, "country": "x"}] * 100
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S) as client,
    ):
        client.predict(CONTEXT, candidates)

    items = [row["item_id"] for batch in written for row in batch.to_pylist()]
    assert items == [2] * 100
    assert server.request_counts().dropped_impressions == {"too large": 1}


@pytest.mark.parametrize(("most_bytes", "sizes"), [(1 << 20, [3]), (1, [1, 1, 1])])
def test_requests_share_a_batch_of_limited_size(monkeypatch, most_bytes, sizes) -> None:
    monkeypatch.setattr(impressions, "_BATCH_BYTES", most_bytes)
    monkeypatch.setattr(impressions, "_GATHER_S", DEADLINE_S)  # the log writes when it is closed
    world, written = make_world(), []
    sink = ImpressionSink(ImpressionSettings(), written.append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S, receipts=False) as client,
    ):
        for country in (7, 8, 9):
            client.predict_packed({**CONTEXT, "country": country}, {"item_id": [1]})
    assert [*map(len, written)] == sizes
    assert concat_batches(written)["country"].to_pylist() == [7, 8, 9]


def test_only_the_impressions_that_a_broker_rejects_count_as_dropped(world) -> None:
    def append(_: pa.RecordBatch) -> None:
        raise PartlyWrittenError(1, "a record is invalid")

    sink = ImpressionSink(ImpressionSettings(top=3), append)
    with (
        PredictServer(world.predictor, world.clock, impressions=sink) as server,
        PredictClient(server.target, timeout_s=DEADLINE_S, receipts=False) as client,
    ):
        client.predict(CONTEXT, [{"item_id": n} for n in range(5)])
    counts = server.request_counts()
    assert (counts.written_impressions, counts.dropped_impressions) == (2, {"write failed": 1})
