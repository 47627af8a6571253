"""Convert the reads and steps of a user's own loop to and from the messages of a frame.

They get the responses of a pull and of a push. ps.exchange.messages describes the errors.
"""

from __future__ import annotations

from itertools import batched

import numpy as np

from trilith.base.errors import CorruptMessageError
from trilith.ps.exchange.frames import Kind, Message
from trilith.ps.exchange.messages import decode_fids, decode_updates, encode_fids, encode_updates
from trilith.ps.kernels.optimize import HYPER_WIDTH
from trilith.ps.loop import LoopRead, LoopStep, Position, StepSettings
from trilith.ps.messages import WITH_STATE

_ANY_POSITION = Position(-1, -1)
# The numbers of a step that precede its tables' settings.
_STEP_NUMBERS = 6


def encode_read(read: LoopRead) -> Message:
    numbers = *(read.position or _ANY_POSITION), read.time_s
    return Message(Kind.LOOP_READ, numbers, (), encode_fids(read.fids))


def decode_read(message: Message) -> LoopRead:
    history, step, time_s = message.numbers
    position = Position(history, step)
    return LoopRead(decode_fids(message), None if position == _ANY_POSITION else position, time_s)


def encode_step(step: LoopStep, token: int) -> Message:
    """Encode a step and its writer's fencing token. The labels are the tables that have optimizer settings."""
    numbers: list[float] = [*step.position, token, step.event_ts_us, step.ingest_us, step.examples]
    for kind, hyperparameters in step.settings.values():
        numbers += kind, *hyperparameters.tolist()

    assigned = {table + WITH_STATE: rows for table, rows in step.assigned.items()}
    sections = encode_updates(step.rows, {**step.state, **assigned})
    return Message(Kind.LOOP_STEP, numbers, tuple(step.settings), sections)


def decode_step(message: Message) -> tuple[LoopStep, int]:
    """Return a step and its writer's fencing token."""
    numbers = message.numbers[:_STEP_NUMBERS]
    if min(numbers) < 0:
        raise CorruptMessageError("a step has a negative position, fencing token, time or count")
    history, number, token, event_ts_us, ingest_us, examples = numbers

    by_table = batched(message.numbers[_STEP_NUMBERS:], 1 + HYPER_WIDTH, strict=True)
    settings = {
        table: StepSettings(kind, np.array(hyperparameters, np.float32))
        for table, (kind, *hyperparameters) in zip(message.labels, by_table, strict=True)
    }

    rows, state = decode_updates(message)
    assigned_keys = [key for key in state if key.endswith(WITH_STATE)]
    assigned = {key.removesuffix(WITH_STATE): state.pop(key) for key in assigned_keys}
    position = Position(history, number)
    step = LoopStep(position, event_ts_us, ingest_us, examples, rows, settings, assigned, state)
    return step, token
