"""A shard's checks of a loop's positions and fences, and their messages in frames."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from trilith.base.errors import (
    CorruptMessageError,
    NonFiniteGradientError,
    PositionGapError,
    ShapeError,
    SpecError,
    StaleGenerationError,
)
from trilith.ps.exchange.frames import Frame, write_frame
from trilith.ps.exchange.loop_messages import decode_step, encode_step
from trilith.ps.loop import LoopFence, LoopRead, LoopStep, Position
from trilith.ps.messages import RowGradients, StateUpdate
from trilith.ps.optimizers import OPTIMIZERS, AdaGrad, Momentum, Sgd
from trilith.ps.optimizers.adaptive import UncorrectedAdam
from trilith.ps.shard.loop import apply_step, fence_loop, loop_position, read_rows
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.table import TableSpec

FIDS = np.array([1, 2], np.uint64)
TOKEN = 5
HISTORY = 9


@pytest.fixture
def shard():
    shard = Shard(ShardSpec("model", (TableSpec("items", 2, Sgd()),)))
    fence_loop(shard, LoopFence(TOKEN, HISTORY))
    return shard


def step(number, history=HISTORY):
    rows = {"items": RowGradients(FIDS, np.ones((2, 2), np.float32), np.ones(2, np.uint32))}
    return LoopStep(Position(history, number), rows=rows, optimizers={"items": Sgd(0.25)})


def assigning(rows):
    return replace(step(0), assigned={"items": StateUpdate(FIDS, np.array(rows, np.float32))})


def weights(shard, position=None):
    return read_rows(shard, LoopRead({"items": FIDS}, position)).rows["items"].tolist()


def through_a_frame(sent, token):
    [piece] = write_frame([encode_step(sent, token)])
    return decode_step(Frame(memoryview(piece)).messages()[0])


def test_a_repeated_step_is_applied_once_with_its_own_settings(shard):
    receipts = [apply_step(shard, *through_a_frame(step(0), TOKEN)) for _ in range(2)]

    assert [receipt.applied for receipt in receipts] == [True, False]
    assert weights(shard, Position(HISTORY, 1)) == [[-0.25, -0.25]] * 2


def test_a_repeated_assignment_does_not_overwrite_later_steps(shard):
    for sent in (assigning([[1, 1], [2, 2]]), step(1), assigning([[1, 1], [2, 2]])):
        apply_step(shard, *through_a_frame(sent, TOKEN))

    assert weights(shard) == [[0.75, 0.75], [1.75, 1.75]]


@pytest.mark.parametrize(
    ("sent", "token", "error"),
    [
        (step(1), TOKEN, PositionGapError),
        (step(0, history=HISTORY - 1), TOKEN, StaleGenerationError),
        (step(0, history=HISTORY + 1), TOKEN + 1, StaleGenerationError),
        (step(0), TOKEN - 1, StaleGenerationError),
        (step(-1), TOKEN, CorruptMessageError),
        (replace(step(0), optimizers={"items": AdaGrad()}), TOKEN, SpecError),
        (replace(step(0), optimizers={}), TOKEN, ShapeError),
        (assigning([[1], [2]]), TOKEN, ShapeError),
        (assigning([[1, 1], [2, np.nan]]), TOKEN, NonFiniteGradientError),
    ],
)
def test_a_rejected_step_changes_nothing(shard, sent, token, error):
    before = shard.digest()
    with pytest.raises(error):
        apply_step(shard, *through_a_frame(sent, token))
    assert shard.digest() == before


def test_a_read_needs_the_shards_position(shard):
    apply_step(shard, step(0), TOKEN)

    for number in (0, 2):
        with pytest.raises(PositionGapError) as raised:
            weights(shard, Position(HISTORY, number))
        assert raised.value.expected == 1
    with pytest.raises(StaleGenerationError):
        weights(shard, Position(HISTORY + 1, 1))


def test_a_late_fence_has_no_effect_and_a_newer_one_may_skip_steps(shard):
    assert fence_loop(shard, LoopFence(TOKEN - 1, HISTORY + 1), least_step=7) == (HISTORY, 0)
    assert fence_loop(shard, LoopFence(TOKEN + 1, HISTORY - 1), least_step=7) == (HISTORY - 1, 7)

    fence_loop(shard, LoopFence(TOKEN + 2, HISTORY), least_step=3)
    assert loop_position(shard) == (HISTORY, 7)
    assert len(shard.table("items")) == 0


@pytest.mark.parametrize(
    "optimizer",
    [
        Momentum(0.3, 0.5, nesterov=True),
        UncorrectedAdam(0.3),
        *(kind() for kind in OPTIMIZERS.values()),
    ],
    ids=lambda optimizer: type(optimizer).__name__,
)
def test_a_step_keeps_its_optimizer_in_a_message(optimizer):
    sent = LoopStep(Position(HISTORY, 0), optimizers={"items": optimizer})
    arrived, _ = decode_step(encode_step(sent, TOKEN))

    assert arrived.optimizers == sent.optimizers
