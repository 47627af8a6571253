"""A worker does as it is told, and every shard has every record once, whatever comes between."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.more import extra_cases
from tests.worker.command import Command, make_open_stream, running_workers, worker
from tests.worker.counts import BATCH, assert_counted_once, reported_examples, shards_of
from tests.worker.record_ids import ONE_ID, TIMED_ID, Ids
from trilith.base.errors import PositionGapError, StaleGenerationError

if TYPE_CHECKING:
    from tests.worker.elsewhere import Process, Shards
    from trilith.ps.block.block import Block


STALENESS = (0, 1, 3)


@pytest.mark.system
@pytest.mark.parametrize(
    ("seed", "staleness"),
    [
        *((seed, STALENESS[seed % 3]) for seed in range(4)),
        *extra_cases((seed, STALENESS[seed % 3]) for seed in (4, 5)),
        *extra_cases((seed, STALENESS[(seed + by) % 3]) for seed in range(6) for by in (1, 2)),
    ],
)
def test_counts_are_exact_under_random_failures_and_reassignments(
    seed: int, staleness: int
) -> None:
    """Shards fail, die and are replaced, younger or not; workers are held, moved, cut off."""
    print("seed", seed)
    rng = np.random.default_rng((seed, staleness))
    source = Ids(
        {name: int(rng.integers(250, 700)) for name in "abcd"}, [5, 64], frozenset({9, 40})
    )
    passes = int(rng.integers(1, 3))
    examples = (ONE_ID, TIMED_ID)[seed % 2]
    shards = shards_of(int(rng.integers(1, 4)), seed, loss=float(rng.choice([0.0, 0.01, 0.05])))
    command = Command(shards)
    command.assign({0: "ab", 1: "cd"})
    loops = [
        worker(
            n,
            command,
            examples,
            make_open_stream(source, examples, BATCH, passes),
            staleness,
            passes,
        )
        for n in (0, 1)
    ]
    saved: list[Block | None] = [None] * len(shards.processes)
    falls_back, moves, loses_calls = False, 0, shards.loss > 0
    with running_workers(command, *loops):
        for _ in range(int(rng.integers(6, 16))):
            shards.wait_for_pushes(int(rng.integers(1, 30)), timeout_s=0.2)
            number = int(rng.integers(len(shards.processes)))
            match int(rng.integers(8)):
                case 0:
                    loses_calls = True
                    shards.replace(number)
                case 1:
                    loses_calls = True
                    shards.kill(number)
                    shards.wait_for_pushes(2, timeout_s=0.05)
                    shards.replace(number)
                case 2:
                    saved[number] = shards.processes[number].saved()
                case 3 if saved[number] is not None:
                    shards.replace(number, saved[number])
                    falls_back = loses_calls = True
                case 4:
                    command.barrier = (command.barrier or 0) + 1 + int(rng.integers(100))
                    command.wait(lambda report: report.barrier == command.barrier, 0, 1)
                    assert_shards_in_sync(shards, command)
                    command.barrier = None
                case 5:
                    moves += 1
                    split = int(rng.integers(5))
                    mixed = "".join(rng.permutation(list("abcd")))
                    command.assign({0: mixed[:split], 1: mixed[split:]})
                case 6:
                    # Cut off: it goes on with what others own by now.
                    moves += 1
                    command.silent = {0}
                    command.assign({0: "", 1: "abcd"})
                    shards.wait_for_pushes(int(rng.integers(1, 30)), timeout_s=0.1)
                    command.silent = set()
                case _:
                    for process in shards.processes:
                        resend(process, rng)
        for process in shards.processes:
            process.loss = 0.0
        command.wait_for_phase("finished", 0, 1)
    assert_counted_once(shards, source, passes)
    expected = sum(len(range(size)) - 2 for size in source.sizes.values()) * passes
    # Where partitions move while a shard falls back, what was counted since its checkpoint may be
    # counted twice. While calls are lost, as all are that a shard has under way when it dies, nobody may know
    # that a push was applied; and one that some shards took from a former owner, and others from the next, is
    # counted by both. What was learned is exact all the same: see above.
    unknown = moves * 2 * (staleness + 1) * BATCH if loses_calls else 0
    assert reported_examples(command) >= expected - unknown
    assert falls_back or reported_examples(command) <= expected + unknown


def assert_shards_in_sync(shards: Shards, command: Command) -> None:
    """Nothing is under way, and all shards stand at the same positions."""
    before = [dict(process.shard.positions()) for process in shards.processes]
    assert not shards.wait_for_pushes(1, timeout_s=0.02)
    assert [dict(process.shard.positions()) for process in shards.processes] == before
    names = {name for positions in before for name in positions}
    assert all(len({state.get(name, 0) for state in before}) == 1 for name in names)


def resend(process: Process, rng: np.random.Generator) -> None:
    """What somebody sent before comes once more: it is a repeat, or refused."""
    with process.lock:
        for _ in range(min(5, len(process.pushes))):
            digest = process.shard.digest()
            with suppress(StaleGenerationError, PositionGapError):
                again = process.pushes[int(rng.integers(len(process.pushes)))]
                assert not process.shard.push(again).applied
            assert process.shard.digest() == digest
