"""One reading for several followers: each gets all of it, in order, and nobody waits for one that has left."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest

from trilith.worker.stream.shared_stream import SharedStream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

pytestmark = pytest.mark.system

_TIMEOUT_S = 60.0


def never() -> bool:
    return False


def make_shared_stream(
    items: Iterator[int], followers: int, most_ahead: int = 8
) -> SharedStream[int]:
    return SharedStream(
        items, followers=followers, most_ahead=most_ahead, at_once=3, processor_s=lambda: 0.0
    )


def in_threads(*bodies: Callable[[], object]) -> None:
    threads = [threading.Thread(target=body, daemon=True) for body in bodies]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(_TIMEOUT_S)
        assert not thread.is_alive()


def test_each_consumer_gets_every_item_once_and_items_are_produced_once() -> None:
    made: list[int] = []

    def items() -> Iterator[int]:
        for number in range(1_000):
            made.append(number)
            yield number

    stream = make_shared_stream(items(), 4)
    got: list[list[int]] = [[] for _ in range(4)]
    in_threads(*(lambda n=n: got[n].extend(stream.iter_for_follower(n, never)) for n in range(4)))
    assert made == [*range(1_000)]
    assert got == [made] * 4
    assert stream.is_finished


def test_consumer_lead_is_bounded_and_removed_consumers_are_not_awaited() -> None:
    made: list[int] = []

    def items() -> Iterator[int]:
        for number in range(100):
            made.append(number)
            yield number

    stuck_at = -1

    def is_stuck() -> bool:
        """Whether nothing was made since this was asked before."""
        nonlocal stuck_at
        before, stuck_at = stuck_at, len(made)
        return before == stuck_at

    stream = make_shared_stream(items(), 3, most_ahead=8)
    slow = stream.iter_for_follower(0, never)
    assert next(slow) == 0
    ahead = [*stream.iter_for_follower(1, is_stuck)]
    assert 8 <= len(ahead) <= 8 + 3
    stream.remove_follower(0)
    assert [*stream.iter_for_follower(2, never)] == [*range(100)]


def test_read_error_reaches_each_consumer_after_all_earlier_items() -> None:
    def items() -> Iterator[int]:
        yield from range(5)
        raise OSError("torn off")

    stream = make_shared_stream(items(), 2)
    for number in range(2):
        follower = stream.iter_for_follower(number, never)
        got = [next(follower) for _ in range(5)]
        with pytest.raises(OSError, match="torn off"):
            next(follower)
        assert got == [*range(5)]


def test_waiting_consumer_exits_when_canceled() -> None:
    stream = make_shared_stream(iter(range(100)), 2, most_ahead=4)
    left = threading.Event()
    got: list[int] = []
    reader = threading.Thread(
        target=lambda: got.extend(stream.iter_for_follower(0, left.is_set)), daemon=True
    )
    reader.start()
    left.set()
    reader.join(_TIMEOUT_S)
    assert not reader.is_alive()
    assert [*stream.iter_for_follower(1, never)] == [*range(100)]


def test_concurrency_limit_holds_and_all_consumers_get_every_item() -> None:
    """Also where the fastest must wait for the slowest, who has no turn yet."""
    shared = SharedStream(
        iter(range(200)), followers=6, most_ahead=1, at_work=2, processor_s=lambda: 0.0
    )
    counting, at_work, most = threading.Lock(), [0], [0]
    found: list[list[int]] = [[] for _ in range(6)]

    def learn(follower: int) -> None:
        for item in shared.iter_for_follower(follower, never):
            with counting:
                at_work[0] += 1
                most[0] = max(most[0], at_work[0])
            found[follower].append(item)
            with counting:
                at_work[0] -= 1

    in_threads(*(lambda n=n: learn(n) for n in range(6)))
    assert found == [list(range(200))] * 6
    assert most[0] <= 2
