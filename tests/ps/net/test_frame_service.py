"""The service parks pushes until their turn and reports until their window, and responds to each frame exactly once."""

from dataclasses import replace
from itertools import permutations

import pytest

from tests.ps.net.leading import GENERATION, TERM, Client, report_of, start_leader
from tests.ps.net.served import EVERYTHING
from tests.ps.shards import make_push, make_shard
from trilith.base.clock import ManualClock
from trilith.base.errors import NotLeadingError, PositionGapError, StaleGenerationError
from trilith.ps.exchange import messages
from trilith.ps.messages import Push, PushReceipt, Turn
from trilith.ps.net.frame_service import FrameService
from trilith.ps.shard.alignment import Window

WAIT_S = 0.5
EARLY = PushReceipt(applied=False, is_early=True)


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def leader(clock):
    return start_leader(clock)


@pytest.fixture
def service(leader, clock):
    return FrameService(leader, clock)


def batch(number):
    return make_push(1, 10 * number, 10 * number + 10)


def in_turn(number, wait_s=WAIT_S):
    turn = Turn(after=number, token=number + 1, wait_ms=int(wait_s * 1_000))
    return messages.encode_push(replace(batch(number), turn=turn))


def report(partition, tick, **options):
    return messages.encode_report(report_of(partition, tick, **options), WAIT_S)


def trained_on(batches):
    shard = make_shard()
    for number in range(batches):
        shard.push(batch(number))
    return shard


def receipt_of(client):
    [[message, *_]] = client.responses
    [receipt] = messages.decode_receipts(message)
    return receipt


def window_of(client):
    [[message]] = client.responses
    return messages.decode_window(message)


def error_of(client):
    [error] = client.responses
    return type(error)


@pytest.mark.parametrize("order", list(permutations(range(4))), ids=str)
def test_turns_are_applied_in_stream_order_for_any_order_of_arrival(service, leader, order):
    clients = {}
    for number in order:
        clients[number] = Client(service).send(in_turn(number))
        for waiting, client in clients.items():
            is_due = all(earlier in clients for earlier in range(waiting))
            assert len(client.responses) == is_due

    assert all(receipt_of(client).applied for client in clients.values())
    assert leader.digest() == trained_on(4).digest()
    assert service.end_overdue_waits() is None


def test_a_long_chain_of_turns_is_released_by_its_first_push(service):
    clients = [
        Client(service).send(messages.encode_push(Push((), 0, turn=Turn(token, token + 1, 500))))
        for token in reversed(range(2_000))
    ]
    assert not any(receipt_of(client).is_early for client in clients)


def test_the_requests_around_a_parked_push_run_once_and_in_order(service):
    pull = messages.encode_pull(EVERYTHING, dense=False)
    client = Client(service).send(pull, in_turn(1), pull)
    Client(service).send(in_turn(0))

    [[before, _, after]] = client.responses
    for message, batches in ((before, 0), (after, 2)):
        expected = trained_on(batches).pull(EVERYTHING)["factors"]
        assert (messages.decode_pulled(message).rows["factors"] == expected).all()


def test_each_parked_push_gets_an_early_receipt_at_its_own_deadline(service, leader, clock):
    patient = Client(service).send(in_turn(1, wait_s=0.75))
    hasty = Client(service).send(in_turn(2, wait_s=0.25))
    assert service.end_overdue_waits() == 0.25

    clock.advance_s(0.25)
    assert service.end_overdue_waits() == 0.5
    assert receipt_of(hasty) == EARLY
    assert not patient.responses

    Client(service).send(in_turn(0))
    clock.advance_s(1)
    assert service.end_overdue_waits() is None
    assert receipt_of(patient).applied
    assert receipt_of(hasty) == EARLY
    assert leader.digest() == trained_on(2).digest()


def test_no_request_is_parked_for_more_than_a_second(service):
    Client(service).send(in_turn(1, wait_s=3_600))
    Client(service).send(messages.encode_report(report_of("a", 10), 3_600))
    assert service.end_overdue_waits() == 1


def test_a_rejected_push_does_not_end_its_turn(service):
    Client(service).send(in_turn(0))
    waiting = Client(service).send(in_turn(2))
    with_gap = replace(batch(5), turn=Turn(1, 2, 500))
    assert error_of(Client(service).send(messages.encode_push(with_gap))) is PositionGapError
    assert not waiting.responses


def test_a_push_that_is_resent_while_its_first_copy_is_parked_is_applied_once(service, leader):
    copies = [Client(service).send(in_turn(1)) for _ in range(2)]
    Client(service).send(in_turn(0))
    assert [receipt_of(copy).applied for copy in copies] == [True, False]
    assert leader.digest() == trained_on(2).digest()


def test_a_fence_rejects_a_push_that_was_parked_before_it(service, leader):
    replaced = Client(service).send(in_turn(1))
    leader.fence({"p": 1})
    first = replace(batch(0), generation=1, turn=Turn(0, 1, 500))
    Client(service).send(messages.encode_push(first))
    assert error_of(replaced) is StaleGenerationError
    assert leader.positions() == {"p": 10}


@pytest.mark.parametrize("leads_again", [False, True])
def test_a_leader_that_steps_down_rejects_its_parked_requests(service, leader, clock, leads_again):
    clients = [Client(service).send(request) for request in (in_turn(1), report("a", 10))]
    leader.step_down(TERM)
    if leads_again:
        leader.lead(TERM, GENERATION + 1, epoch=1)

    clock.advance_s(WAIT_S)
    assert service.end_overdue_waits() is None
    assert [error_of(client) for client in clients] == [NotLeadingError] * 2
    assert leader.digest() == make_shard().digest()


def test_a_parked_report_gets_its_window_as_soon_as_it_opens(service):
    first = Client(service).send(report("a", 10))
    assert not first.responses

    second = Client(service).send(report("b", 20))
    assert window_of(first) == Window(10)
    assert not second.responses

    third = Client(service).send(report("a", 30, is_first=False))
    assert window_of(second) == Window(20)
    assert not third.responses


def test_a_parked_report_registers_its_worker_once_and_keeps_its_deadline(
    service, leader, clock, monkeypatch
):
    reports = []
    align = leader.align
    monkeypatch.setattr(leader, "align", lambda *args: reports.append(args[0]) or align(*args))
    late = Client(service).send(report("c", 99, workers=3))

    clock.advance_s(WAIT_S / 2)
    Client(service).send(report("a", 10, workers=3))
    Client(service).send(report("b", 10, workers=3))
    assert service.end_overdue_waits() == WAIT_S / 2
    clock.advance_s(WAIT_S / 2)
    assert service.end_overdue_waits() is None
    assert window_of(late) is None

    first, *repeats = [report for report in reports if report.reader == (0, "c")]
    assert first.membership is not None
    assert len(repeats) >= 2
    assert all(repeat.membership is None for repeat in repeats)
