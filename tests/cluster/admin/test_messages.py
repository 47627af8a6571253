"""Reports and the messages of the admin service describe the same."""

from __future__ import annotations

from dataclasses import dataclass, fields

import pytest

from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin.messages import PAIRS, ReportCodec, report_from_proto, report_to_proto
from trilith.cluster.coordinator.reports import Problem

# Protobuf cannot declare that a nested message is required.
ALWAYS_SET = {
    "SliceMetrics": {"recent"},
    "TableInfo": {"optimizer"},
    "LoopState": {"routing", "access"},
    "WriterStart": {"position"},
}


@pytest.mark.parametrize("pair", PAIRS.values(), ids=PAIRS)
def test_optional_report_fields_match_optional_protobuf_fields(pair: ReportCodec) -> None:
    described = pair.message.DESCRIPTOR.fields_by_name
    none = {field.name for field in fields(pair.report) if str(field.type).endswith("| None")}
    optional = {name for name, field in described.items() if field.has_presence}
    assert none == optional - ALWAYS_SET.get(pair.report.__name__, set())


def test_field_without_a_protobuf_counterpart_is_rejected() -> None:
    @dataclass
    class Range:
        begin: int
        until: int

    with pytest.raises(
        TypeError, match=r"Range and its protobuf message .* differ in \['end', 'until'\]"
    ):
        ReportCodec(Range, pb.Range)


def test_problem_round_trips_with_all_fields() -> None:
    problem = Problem("bad", "shard 1 is away", "look at its log", "shard", "ml-2 is down")
    assert report_from_proto(Problem, report_to_proto(pb.Problem, problem)) == problem
