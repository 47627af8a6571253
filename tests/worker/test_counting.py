"""What is counted of a batch, whatever becomes of it."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

from tests.worker.counted import (
    Page,
    Stream,
    assert_same_inputs,
    assert_same_rows,
    learn,
    new_shards,
    replay_of,
)
from tests.worker.learning import with_overflowing_inputs

if TYPE_CHECKING:
    from tests.worker.counted import Paging
    from trilith.worker.stream.preparation import PreparedBatch

pytestmark = pytest.mark.system

PAGINGS = ("explode", "impression", "none")
USER = {"name": "user", "kind": "categorical", "slot": 1}
ITEM = {"name": "item", "kind": "categorical", "slot": 2}


def pages(count: int = 40) -> list[Page]:
    """One every three seconds, with a click in five."""
    rng = np.random.default_rng(5)
    found = []
    for number in range(count):
        items = tuple(rng.integers(1, 9, rng.integers(1, 5)).tolist())
        labels = tuple((int(rng.random() < 0.2),) for _ in items)
        found.append(Page(3 * number, int(rng.integers(1, 4)), items, labels))
    return found


def check(stream: Stream, **options: Any) -> None:
    """What is seen and known is that of the stream, but for what comes again long after."""
    plan = stream.plan(8)
    shards = new_shards(plan, 1 if options.get("by_example") else 2)
    seen = learn(plan, shards, **options)
    examples = stream.examples(plan)
    examples = [example for example in examples if example.time_s < examples[0].time_s + 10_000]
    replay = replay_of(plan)
    assert_same_inputs(seen, replay.learn(examples))
    assert_same_rows(shards, replay.rows(max(example.time_s for example in examples)))


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"by_example": True}, {}, {"staleness": 2}], ids=str)
@pytest.mark.parametrize("paging", PAGINGS)
def test_negatives_dropped_by_sampling_are_counted(paging: Paging, options: dict[str, Any]) -> None:
    """Also where that leaves nothing of a batch, and of the first ones."""
    own = [replace(page, labels=tuple((0,) for _ in page.items)) for page in pages(10)]
    own += [replace(page, seconds=page.seconds + 30) for page in pages(30)]
    check(Stream({"a": own}, paging, changes={"negatives": {"keep": 0.05}}), **options)


@pytest.mark.parametrize("options", [{"by_example": True}, {}, {"staleness": 2}], ids=str)
def test_duplicate_records_are_not_counted(options: dict[str, Any]) -> None:
    """Also where nothing else is in a batch."""
    own = [replace(page, more={"event": number}) for number, page in enumerate(pages())]
    again = [replace(page, seconds=page.seconds + 20_000) for page in own[:30]]
    source = {"format": "jsonl", "path": "none", "unique": "event"}
    check(Stream({"a": [*own, *again]}, changes={"source": source}), **options)


@pytest.mark.parametrize("options", [{"by_example": True}, {}, {"staleness": 2}], ids=str)
def test_a_batch_that_is_dropped_is_counted(options: dict[str, Any]) -> None:
    own = [replace(page, more={"price": 1}) for page in pages()]
    price = {"name": "price", "kind": "numeric", "missing": 0.0, "scale": 1.0}

    def spoil(batch: PreparedBatch) -> PreparedBatch:
        return with_overflowing_inputs(batch) if 10 <= batch.records.begin < 20 else batch

    check(Stream({"a": own}, changes={"features": [USER, ITEM, price]}), change=spoil, **options)
