"""What examples see of the stream before them, and what shards know in the end, are those of a plain list of events."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tests.worker.counted import (
    Page,
    Stream,
    assert_same_inputs,
    assert_same_rows,
    learn,
    new_shards,
    replay_of,
)
from tests.worker.replay import AFTER_SLOT
from trilith.base.errors import ShardUnavailableError
from trilith.ps.shard.shard import Shard

if TYPE_CHECKING:
    from typing import Any

    from tests.worker.counted import Paging
    from trilith.ps.block.block import Block
    from trilith.ps.messages import Push, PushReceipt

pytestmark = pytest.mark.system

# Seconds between a page and the one before: at once, within windows, after many of them, and late.
GAPS = st.sampled_from([0, 0, 1, 2, 7, 19, 45, 61, 400, -3, -25])
SINGLE = {"of": ["user", "item"]}

RATINGS = st.sampled_from([None, 1.0, 3.5, -2.25, 0.1, 1e6])
MEANS = st.sampled_from([{}, {"mean": ["rating"]}])


@st.composite
def pages(draw: st.DrawFn, labels: int, users: tuple[int, ...] = (1, 2, 3)) -> list[Page]:
    found, seconds = [], 0
    for gap in draw(st.lists(GAPS, min_size=1, max_size=12)):
        seconds = max(seconds + gap, 0)
        items = draw(st.lists(st.integers(1, 4), min_size=1, max_size=5))
        # Who has no label at all is no example.
        outcomes = st.tuples(st.integers(0, 1), *[st.sampled_from([0, 1, None])] * (labels - 1))
        own = draw(st.lists(outcomes, min_size=len(items), max_size=len(items)))
        ratings = draw(st.lists(RATINGS, min_size=len(items), max_size=len(items)))
        user = draw(st.sampled_from(users))
        found.append(Page(seconds, user, tuple(items), tuple(own), tuple(ratings)))
    return found


@st.composite
def streams(draw: st.DrawFn, *, most_labels: int = 2, apart: bool = False) -> Stream:
    """apart: there are two partitions, each with users of its own."""
    labels = draw(st.integers(1, most_labels))
    names = "ab" if apart else "ab"[: draw(st.integers(1, 2))]
    users = {"a": (1, 2), "b": (3, 4)} if apart else dict.fromkeys("ab", (1, 2, 3))
    return Stream(
        {name: draw(pages(labels, users[name])) for name in names},
        draw(st.sampled_from(["explode", "impression", "none"])),
        labels,
        tuple(draw(st.lists(st.integers(1, 5), min_size=1, max_size=3))),
        {**draw(st.sampled_from([{}, SINGLE])), **draw(MEANS)},
    )


@given(streams(), st.integers(1, 20), st.integers(1, 3), st.integers(0, 2))
# A slate that is longer than a batch stays whole.
@example(Stream({"a": [Page(0, 1, (1, 2, 3), ((1,), (0,), (1,)))]}, "impression"), 2, 1, 0)
@settings(max_examples=60)
def test_counts_in_examples_and_shards_match_a_reference_replay(
    stream: Stream, batch_size: int, shards: int, staleness: int
) -> None:
    """staleness: how far a worker reads ahead of its pushes."""
    plan = stream.plan(batch_size)
    held = new_shards(plan, shards)
    seen = learn(plan, held, staleness=staleness)
    replay, examples = replay_of(plan), stream.examples(plan)
    assert_same_inputs(seen, replay.learn(examples))
    assert_same_rows(held, replay.rows(max(event.time_s for event in examples)))


@given(
    pages(1),
    st.integers(0, 11),
    st.sampled_from(["explode", "impression"]),
    st.booleans(),
    st.sampled_from([{}, SINGLE]),
)
@settings(max_examples=40)
def test_slate_features_do_not_depend_on_the_slates_labels(
    own: list[Page], number: int, paging: Paging, by_example: bool, statistics: dict[str, Any]
) -> None:
    page = own[number % len(own)]
    begin = sum(len(slate.items) for slate in own[: number % len(own)])
    turned = replace(page, labels=tuple((1 - label,) for (label,) in page.labels))
    seen = []
    for variant in (page, turned):
        stream = Stream(
            {"a": [variant if slate is page else slate for slate in own]},
            paging,
            statistics=statistics,
        )
        plan = stream.plan(8)
        seen.append(learn(plan, new_shards(plan, 1), by_example=by_example))
    end = begin + len(page.items)
    assert seen[0][:end].tolist() == seen[1][:end].tolist()


class Dying(Shard):
    """A shard that is cut off from its worker before some push."""

    pushes_left = 1 << 30

    def push(self, push: Push) -> PushReceipt:
        self.pushes_left -= 1
        if self.pushes_left < 0:
            raise ShardUnavailableError(f"shard {self.spec.shard}", "it was cut off")
        return super().push(push)


@dataclass(frozen=True)
class Life:
    """One worker: how it cuts its batches, how many pushes each shard takes from it, which shards are put back afterwards to where they
    stood before, and how far it reads ahead.
    """

    batch_size: int
    pushes: tuple[int, int, int]
    younger: frozenset[int]
    staleness: int


lives = st.lists(
    st.builds(
        Life, st.integers(1, 20), st.tuples(*[st.integers(0, 9)] * 3),
        st.frozensets(st.integers(0, 2), max_size=2), st.integers(0, 2),
    ),
    max_size=4,
)  # fmt: skip


def restore_shard(shard: Dying, base: Block) -> Dying:
    found = Dying(shard.spec)
    found.apply(base)
    return found


def seal_and_export(shard: Shard) -> Block:
    shard.seal(0)
    return shard.export(0)


@pytest.mark.slow
@given(streams(apart=True), st.sampled_from([1, 3]), lives)
@settings(max_examples=60)
def test_each_event_is_counted_once_despite_crashes_and_rollbacks(
    stream: Stream, shards: int, schedule: list[Life]
) -> None:
    """The partitions have a worker each. What is shown after what is left out: it hangs on rows of other shards."""
    plan = stream.plan(7)
    held = [Dying(shard.spec) for shard in new_shards(plan, shards)]
    for number, life in enumerate([*schedule, None]):
        bases = [seal_and_export(shard) for shard in held]
        for shard, pushes in zip(held, () if life is None else life.pushes, strict=False):
            shard.pushes_left = pushes
        for partition in stream.pages:
            learn(
                plan if life is None else stream.plan(life.batch_size),
                held,
                generation=number,
                partitions=[partition],
                staleness=0 if life is None else life.staleness,
            )
        held = [
            restore_shard(
                shard,
                bases[n] if life is not None and n in life.younger else seal_and_export(shard),
            )
            for n, shard in enumerate(held)
        ]
    replay, examples = replay_of(plan), stream.examples(plan)
    replay.learn(examples)
    expected = replay.rows(max(event.time_s for event in examples))
    assert_same_rows(held, {fid: row for fid, row in expected.items() if fid >> 48 != AFTER_SLOT})
