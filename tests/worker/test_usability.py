"""A stream that is mostly quarantined is refused, after enough records to be fair."""

from __future__ import annotations

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.errors import UnusableDataError
from trilith.ingest.stream.events import RejectedRecord
from trilith.model.features.rows import MISSING, NOT_A_NUMBER, NOT_TEXT, Rejection
from trilith.worker.accounting.ledger import SPOILER
from trilith.worker.accounting.usability import (
    WINDOW_RECORDS,
    UsabilityMonitor,
    advice_for_rejection,
)
from trilith.worker.stream.preparation import TOO_FAR_AHEAD

LABEL = Rejection("label", "click", "is not 0 and 1, -1 and 1, or true and false").reason


def rejected(
    count: int, reason: str = LABEL, value: str | None = "purchase"
) -> list[RejectedRecord]:
    return [RejectedRecord("p", i, reason, "", value) for i in range(count)]


def fails_usability_check(
    usability: UsabilityMonitor, *, has_ended: bool, has_learned: bool = True
) -> bool:
    try:
        usability.check(has_ended=has_ended, has_learned=has_learned)
    except UnusableDataError:
        return True
    return False


@pytest.mark.parametrize(
    ("records", "unusable", "is_rejected"),
    [(1_000, 201, True), (1_000, 200, False), (12, 9, False), (40, 10, True), (5, 5, False)],
)
def test_short_stream_is_judged_on_all_its_records_when_it_ends(
    records: int, unusable: int, is_rejected: bool
) -> None:
    usability = UsabilityMonitor(0.2)
    usability.record(records, rejected(unusable))
    assert not fails_usability_check(usability, has_ended=False)
    assert fails_usability_check(usability, has_ended=True) == is_rejected


def test_stream_without_usable_records_is_rejected_at_any_length() -> None:
    usability = UsabilityMonitor(0.2)
    usability.record(2, rejected(2))
    assert fails_usability_check(usability, has_ended=True, has_learned=False)


@given(
    batches=st.lists(st.tuples(st.integers(1, 9_000), st.floats(0, 1)), max_size=40),
    max_share=st.floats(0, 1),
)
def test_running_stream_is_rejected_once_invalid_records_exceed_the_limit(
    batches: list[tuple[int, float]], max_share: float
) -> None:
    usability = UsabilityMonitor(max_share)
    seen: list[tuple[int, int]] = []
    for records, share in batches:
        unusable = int(records * share)
        usability.record(records, rejected(unusable))
        seen.append((records, unusable))
        # The latest batches that make up a window, or all there are.
        while sum(n for n, _ in seen[1:]) >= WINDOW_RECORDS:
            del seen[0]
        found = sum(bad for _, bad in seen)
        is_rejected = found > max_share * WINDOW_RECORDS and found >= 10
        assert fails_usability_check(usability, has_ended=False) == is_rejected


def test_rejection_reports_the_most_common_reason_its_value_and_the_setting() -> None:
    usability = UsabilityMonitor(0.2)
    usability.record(
        600, [*rejected(90), *rejected(9, value="view"), *rejected(50, "NUL byte", None)]
    )
    usability.record(10, [], "a gradient is not finite")
    with pytest.raises(UnusableDataError) as caught:
        usability.check(has_ended=True)
    reported = str(caught.value)
    assert reported.startswith("159 of 610 records cannot be used, more than the 20%")
    assert f"99 × {LABEL}, such as 'purchase'" in reported
    assert "label.positive_if" in reported
    assert "raise train.max_unusable" in reported
    assert "--keep-going" not in reported
    assert str(copy.copy(caught.value)) == reported


def test_no_stream_is_rejected_without_an_invalid_record_limit() -> None:
    usability = UsabilityMonitor(None)
    usability.record(1_000, rejected(1_000))
    assert not fails_usability_check(usability, has_ended=True, has_learned=False)


@pytest.mark.parametrize(
    ("reason", "setting"),
    [
        (TOO_FAR_AHEAD, "train.max_jump"),
        (SPOILER, "scale"),
        (LABEL, "label.positive_if"),
        (Rejection("label", "click", MISSING).reason, "label.column"),
        (Rejection("label", "click", NOT_TEXT).reason, "label.positive_if"),
        (Rejection("event_time", "ts", MISSING).reason, "event_time.column"),
        (Rejection("event_time", "ts", "is not a time").reason, "event_time.unit"),
        (Rejection("check", "price", NOT_A_NUMBER).reason, "guard.columns"),
        (Rejection("age", "age", NOT_A_NUMBER).reason, "`missing`"),
        (Rejection("user", "user", NOT_TEXT).reason, "column: user.id"),
        # The words in a reason, such as a column's name, do not choose the advice.
        (Rejection("quote", "quote", "is a list of lists").reason, "train.quarantine"),
        (Reason("reworded", ReasonCode.NOT_JSON), "jq -c"),
    ],
)
def test_advice_for_each_rejection_reason_names_a_setting(reason: str, setting: str) -> None:
    assert setting in advice_for_rejection(reason)
