"""The service stores every record that it acknowledges, and rejects those that it could only lose."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from tests.simulation.balance.loop import Service, read_stream
from trilith.base.clock import ManualClock
from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_service.record_limits import MOST_RECORD_BYTES
from trilith.ingest.events_service.redaction import without_paths
from trilith.ingest.joiner.fields import MOST_UNREAD_FIELDS
from trilith.ingest.joiner.spec import JoinSpec, LabelSpec
from trilith.model.columns.packed import packed_column_name

NOW_US = 1_700_000_000_000_000
HOUR_US = 3_600_000_000
CLICK = {"request_id": "r", "item": "lamp", "action": "click"}


@pytest.fixture
def service(tmp_path):
    spec = JoinSpec((LabelSpec("click", "click", HOUR_US),))
    with closing(Service(tmp_path, spec, ManualClock(NOW_US))) as service:
        yield service


def send(service, stream, *records, **options):
    lines = "\n".join(map(json.dumps, records)).encode()
    return service.append(pb.AppendRequest(stream=stream, json_lines=lines, **options))


@pytest.mark.parametrize("restarts", [False, True])
def test_an_old_number_is_a_retry_only_with_the_same_records(service, tmp_path, restarts):
    def send_numbered(sequence, n):
        return send(service, "orders", {"n": n}, producer="app", sequence=sequence)

    for number in (1, 2):
        assert not send_numbered(number, number).is_repeated
    if restarts:
        service.restart()
    assert [send_numbered(number, number).is_repeated for number in (1, 2)] == [True, True]
    assert [send_numbered(number, 7) for number in (1, 2)] == [None, None]
    assert [record["n"] for record in read_stream(tmp_path / "orders")] == [1, 2]


def test_the_last_request_is_recognized_in_later_segments(service):
    options = {"producer": "app", "sequence": 1}
    send(service, "orders", {"n": 0}, **options)
    for number in range(100):
        send(service, "orders", {"n": number})
    service.restart()
    assert send(service, "orders", {"n": 0}, **options).is_repeated
    assert send(service, "orders", {"n": 1}, **options) is None


@pytest.mark.parametrize(
    ("largest", "too_large"),
    [
        ({"user": "u" * (MOST_RECORD_BYTES - 100)}, {"user": "u" * MOST_RECORD_BYTES}),
        ({"user": [1] * 100_000}, {"user": [1] * (MOST_RECORD_BYTES // 8)}),
        tuple({f"k{n}": 1 for n in range(MOST_UNREAD_FIELDS + more)} for more in (0, 1)),
    ],
    ids=["string", "list", "fields"],
)
def test_only_the_record_past_a_limit_is_left_out(service, largest, too_large):
    records = [CLICK | largest, CLICK | too_large, CLICK | largest]
    assert send(service, "actions", *records) is None
    response = send(service, "actions", *records, on_unusable=pb.AppendRequest.SKIP)
    assert response.skipped == 1
    assert "the limit is" in response.warning


@pytest.mark.parametrize(
    ("name", "is_accepted"),
    [
        ("n" * 1_000, True),
        ("n" * 1_001, False),
        (packed_column_name([f"clicks of feature {n}" for n in range(2_000)]), True),
        (packed_column_name(["n" * MOST_RECORD_BYTES]), False),
        (packed_column_name([]) + "n" * 1_000, False),
    ],
    ids=["longest", "too long", "many statistics", "too long for statistics", "only the prefix"],
)
def test_only_the_column_of_served_statistics_may_have_a_long_name(service, name, is_accepted):
    response = send(service, "impressions", {"request_id": "r", name: "1"})
    assert (response is not None) == is_accepted


def test_an_old_impression_is_rejected_only_once_the_feedback_is_live(service):
    def is_accepted(age_us):
        record = {"request_id": "r", "event_ts_us": NOW_US - age_us}
        return send(service, "impressions", record) is not None

    send(service, "actions", CLICK | {"event_ts_us": NOW_US - HOUR_US})
    assert is_accepted(5 * HOUR_US)
    send(service, "actions", CLICK)
    assert (is_accepted(2 * HOUR_US), is_accepted(5 * HOUR_US)) == (True, False)


@pytest.mark.parametrize(
    ("message", "redacted"),
    [
        ("log /srv/my job/events/clicks cannot be", "log events/clicks cannot be"),
        ("cannot save: [Errno 28] '/srv/store/deleted'", "cannot save: [Errno 28] 'deleted'"),
        ("topic clicks/0 at https://host/path/x", "topic clicks/0 at https://host/path/x"),
    ],
)
def test_errors_reveal_no_absolute_path(message, redacted):
    assert without_paths(message, Path("/srv/my job/events")) == redacted
