"""A reason keeps its code in other processes and in storage, and a stored reason without a code gets one."""

from __future__ import annotations

import json
import pickle
import struct
import zlib

import msgpack
import pytest

from trilith.base.reasons import Reason, ReasonCode, reason_code
from trilith.ingest.stream.events import RejectedRecord
from trilith.ps.store.formats.envelope import FileKind, encode_record
from trilith.ps.store.names import SERVING
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import (
    HeldModels,
    ServingRecord,
    read_serving_record,
    write_serving_record,
)
from trilith.ps.stream import Span
from trilith.worker.accounting.quarantine import Quarantine, QuarantineState
from trilith.worker.accounting.state import WorkerState

# Each text suggests another code than the one that it has.
MISLEADING = (Reason("not JSON", ReasonCode.QUOTING), Reason("unclosed quote"))
EARLIER_REASONS = {
    "label.known_at is missing": ReasonCode.LABEL_TIME,
    "check: 'price' is below 50": ReasonCode.FAILED_CHECK,
    "event time too far ahead of the records around it": ReasonCode.TIME_JUMP,
    "event time 'ts' is missing": ReasonCode.NO_TIME,
    "event time 'ts' is not a time from 1970 to 2106": ReasonCode.INVALID_TIME,
    "label 'n' is missing": ReasonCode.NO_LABEL,
    "label 'n' is not 0 and 1 (it is a feed's click)": ReasonCode.INVALID_CLICK,
    "label 'n' is negative, which poisson loss cannot use": ReasonCode.NEGATIVE_LABEL,
    "label 'n' is beyond 1e9": ReasonCode.LARGE_LABEL,
    "label 'n' is not a finite number": ReasonCode.INVALID_LABEL,
    "feature 'a': 'a' is missing and has no default": ReasonCode.NO_DEFAULT,
    "feature 'a': 'a' is a number with two readings": ReasonCode.AMBIGUOUS_NUMBER,
    "computed: 'a' raised KeyError": ReasonCode.COMPUTED_COLUMN,
    "feature 'a': 'a' is a list that was cut short, or an object": ReasonCode.TRUNCATED_LIST,
    "feature 'a': 'a' is not a number": ReasonCode.NOT_A_NUMBER,
    "feature 'a': 'a' holds several values where one is needed": ReasonCode.SEVERAL_VALUES,
    "feature 'a': 'a' is bytes that are not UTF-8, an object, or a date": ReasonCode.NOT_TEXT,
    "feature 'a': 'a' is no list of 8 numbers": ReasonCode.INVALID_VECTOR,
    "feature 'a': 'a' is infinite": ReasonCode.OUT_OF_RANGE,
    "NUL byte": ReasonCode.ENCODING,
    "fewer than 4 fields": ReasonCode.FIELD_COUNT,
    "quote that is never closed": ReasonCode.QUOTING,
    "not JSON": ReasonCode.NOT_JSON,
    "a is not int, as source.columns says": ReasonCode.COLUMN_TYPE,
    "longer than 100 bytes": ReasonCode.TOO_LONG,
    "gradient for bias is not finite": ReasonCode.GRADIENT,
    "a wrong checksum": ReasonCode.OTHER,
}


def codes(reasons):
    return {str(reason): reason_code(reason) for reason in reasons}


@pytest.mark.parametrize(
    "transfer",
    [
        lambda state: WorkerState.decode(state.encode()),
        lambda state: pickle.loads(pickle.dumps(state)),  # noqa: S301
    ],
    ids=["checkpoint", "pickle"],
)
def test_a_workers_state_keeps_the_codes(transfer):
    state = WorkerState({}, QuarantineState(records=2, reasons=dict.fromkeys(MISLEADING, 1)))
    assert codes(transfer(state).quarantine.reasons) == codes(MISLEADING)


def test_a_dead_letter_file_keeps_the_codes(tmp_path):
    quarantine = Quarantine(tmp_path / "bad.jsonl")
    quarantine.add([RejectedRecord("p", 0, MISLEADING[0], "")])
    quarantine.drop_batch((Span("p", 1, 2),), MISLEADING[1])
    assert codes(Quarantine(tmp_path / "bad.jsonl").reasons) == codes(MISLEADING)


def test_a_stored_hold_keeps_the_codes(tmp_path):
    location = open_location(str(tmp_path))
    reasons = (Reason("bad", ReasonCode.LIVE_MODEL_ALARM), "live model is a column's name")
    write_serving_record(location, ServingRecord(held=HeldModels(7, False, reasons, None, {})))
    assert codes(read_serving_record(location).held.reasons) == codes(reasons)


def test_a_workers_state_without_codes_gets_them():
    quarantine = {
        "records": len(EARLIER_REASONS),
        "dropped_batches": 0,
        "dropped_positions": 0,
        "reasons": dict.fromkeys(EARLIER_REASONS, 1),
        "counted_upto": {},
        "dropped_upto": {},
    }
    plain = msgpack.packb({"metrics": {}, "quarantine": quarantine, "positions": {}})
    state = WorkerState.decode(struct.pack("<BQ", 1, len(plain)) + zlib.compress(plain))
    assert codes(state.quarantine.reasons) == EARLIER_REASONS


def test_a_dead_letter_file_without_codes_gets_them(tmp_path):
    path = tmp_path / "bad.jsonl"
    path.write_text(json.dumps({"partition": "p", "offset": 0, "reason": "not JSON"}) + "\n")
    assert codes(Quarantine(path).reasons) == {"not JSON": ReasonCode.NOT_JSON}


def test_a_stored_hold_without_codes_gets_them(tmp_path):
    location = open_location(str(tmp_path))
    hold = [7, False, [["entropy"], ["live model b: entropy"]], None, []]
    location.write(SERVING, [encode_record(FileKind.SERVING, [0, "", [], [], hold])])
    assert codes(read_serving_record(location).held.reasons) == {
        "entropy": ReasonCode.OTHER,
        "live model b: entropy": ReasonCode.LIVE_MODEL_ALARM,
    }
