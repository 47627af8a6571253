"""Owners of a partition: a shard takes no push of one that has been replaced."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.shards import make_push, make_shard, make_trained_shard, push_of
from trilith.base.errors import StaleGenerationError
from trilith.ps.stream import Span


def test_push_is_rejected_if_any_of_its_partitions_is_fenced() -> None:
    shard = make_trained_shard()
    shard.fence({"q": 4})
    before = shard.digest()
    both = push_of(5, Span("p", 30, 40), Span("q", 0, 9))
    with pytest.raises(StaleGenerationError):
        shard.push(replace(both, generation=3))
    assert shard.digest() == before
    assert shard.push(replace(both, generation=4)).applied


def test_former_partition_owner_is_fenced() -> None:
    shard = make_trained_shard()
    assert shard.push(make_push(1, 30, 40, generation=2)).applied
    for begin, end, generation in ((40, 50, 1), (40, 50, 0), (30, 40, 1)):
        with pytest.raises(StaleGenerationError) as caught:
            shard.push(make_push(1, begin, end, generation=generation))
        assert (caught.value.current, caught.value.sent) == (2, generation)
    assert shard.push(make_push(1, 0, 5, partition="q", generation=1)).applied
    assert shard.push(make_push(1, 40, 50, generation=2)).applied


def test_duplicate_push_by_the_new_owner_fences_the_old_owner() -> None:
    """A worker that resumes starts with what the shard has; the old one must not get in between."""
    shard = make_trained_shard()
    assert not shard.push(make_push(1, 20, 30, generation=1)).applied
    with pytest.raises(StaleGenerationError):
        shard.push(make_push(1, 30, 40, generation=0))


@given(
    fences=st.lists(
        st.dictionaries(st.sampled_from(["p", "q"]), st.integers(0, 5), max_size=2), max_size=6
    ),
    sent=st.integers(0, 5),
)
@settings(max_examples=60, deadline=None)
def test_fence_rejects_all_earlier_owners(fences: list[dict[str, int]], sent: int) -> None:
    """Whatever the order of the fences; and so it does at whoever takes over."""
    shard, heir = make_shard(), make_shard()
    for owners in fences:
        shard.fence(owners)
    heir.apply(shard.seal(0))
    for partition in ("p", "q"):
        current = max((owners.get(partition, 0) for owners in fences), default=0)
        for target in (shard, heir):
            push = make_push(1, 0, 1, partition=partition, generation=sent)
            if sent < current:
                with pytest.raises(StaleGenerationError) as caught:
                    target.push(push)
                assert (caught.value.current, caught.value.sent) == (current, sent)
            else:
                assert target.push(push).applied
    assert shard.digest() == heir.digest()


def test_fence_does_not_change_positions() -> None:
    shard = make_trained_shard()
    before = (shard.digest(), shard.positions())
    shard.fence({"p": 4, "q": 2})
    assert (shard.digest(), shard.positions()) == before
    with pytest.raises(StaleGenerationError):
        shard.push(make_push(1, 20, 30, generation=3))
    assert not shard.push(make_push(1, 20, 30, generation=4)).applied
