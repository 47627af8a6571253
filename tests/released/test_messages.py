"""Messages of the admin service that a release sent: understood, and sent again byte for byte."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from trilith.cluster.admin import admin_pb2 as pb
from trilith.cluster.admin.messages import report_from_proto, report_to_proto
from trilith.cluster.coordinator import reports
from trilith.ps import status

LINES = (Path(__file__).parent / "messages.jsonl").read_text(encoding="utf-8").splitlines()


@pytest.mark.parametrize("line", LINES, ids=lambda line: json.loads(line)[0])
def test_released_messages_decode_and_encode_unchanged(line: str) -> None:
    name, sent, expected = json.loads(line)
    kind: Any = getattr(reports, name, None) or getattr(status, name)
    report = report_from_proto(kind, getattr(pb, name).FromString(bytes.fromhex(sent)))
    found = json.loads(json.dumps(asdict(report)))
    assert _without_new_fields(found, expected) == expected
    again = report_to_proto(getattr(pb, name), report)
    assert again.SerializeToString(deterministic=True).hex() == sent


def _without_new_fields(found: Any, said: Any) -> Any:
    """What was found without the fields that the release did not have."""
    if isinstance(said, dict):
        return {key: _without_new_fields(found[key], value) for key, value in said.items()}
    if isinstance(said, list) and len(said) == len(found):
        return [_without_new_fields(*pair) for pair in zip(found, said, strict=True)]
    return found
