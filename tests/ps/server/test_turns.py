"""The order of turns, and the meeting that starts a rotation."""

from unittest.mock import Mock

import pytest

from trilith.base.errors import ShapeError
from trilith.ps.messages import Arrival, PushReceipt, Rotation, Turn
from trilith.ps.net import messages
from trilith.ps.server.turns import Meeting, TurnOrder


def arrival(member, attempt=1, start=7, generation=1, **counted):
    return Arrival(generation, member, 2, attempt, start, counted)


def test_push_is_early_until_the_previous_turn_has_been_applied():
    order, apply = TurnOrder(), Mock(return_value=PushReceipt(applied=True))
    first, second = Turn(0, 11, 0), Turn(11, 22, 0)
    with pytest.raises(ShapeError):
        order.apply_in_turn(first, Mock(side_effect=ShapeError("rejected")))
    turns = [second, first._replace(token=0), second, first, Turn(0, 99, 0), second]
    early = [order.apply_in_turn(turn, apply).is_early for turn in turns]
    assert (early, apply.call_count) == ([True, False, True, False, False, False], 4)


def test_rotation_starts_when_all_have_arrived_and_ends_when_one_returns():
    meet, first, second = Meeting().arrive, arrival(0, p=5, q=1), arrival(1, p=9)
    assert meet(second, 0) is None
    assert meet(first, 0) == Rotation(2, 0, 2, is_over=False, counted={"p": 9, "q": 1})
    assert meet(second, 0)[:4] == (2, 1, 2, False)
    assert meet(arrival(0, 2), 0) is None
    assert meet(second, 0).is_over
    assert meet(arrival(1, 2), 0)[:4] == (4, 1, 2, False)


def test_workers_that_read_different_offsets_must_meet_again():
    meet = Meeting().arrive
    meet(arrival(0), 0)
    assert meet(arrival(1, start=8), 0).is_over
    assert meet(arrival(0), 0).is_over


def test_nobody_waits_for_a_finished_worker_and_a_replaced_one_cannot_join():
    meet = Meeting().arrive
    meet(arrival(0, start=None, p=3), 0)
    for attempt in (1, 2):
        assert meet(arrival(1, attempt), 0)[1:] == (0, 1, False, {"p": 3})
    assert meet(arrival(0, generation=2), 0) is None
    assert meet(arrival(1, 3), 0) is None
    assert meet(arrival(0, generation=2), 0) is None


def test_meeting_messages_survive_encoding():
    for start in (None, 2**63 - 1):
        request = messages.TargetShard(0, 2, 5), arrival(1, start=start, p=4), 50
        assert messages.decode_meet_request(messages.encode_meet_request(*request)) == request
    for rotation in (None, Rotation(9, 1, 3, is_over=True, counted={"p": 4})):
        assert messages.decode_meet_response(messages.encode_meet_response(rotation)) == rotation
