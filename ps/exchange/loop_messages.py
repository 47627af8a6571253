"""Convert the reads and steps of a user's own loop to and from the messages of a frame.

They get the responses of a pull and of a push. ps.exchange.messages describes the errors.
"""

from __future__ import annotations

from itertools import batched
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptMessageError
from trilith.ps.exchange.frames import Kind, Message
from trilith.ps.exchange.messages import decode_fids, decode_updates, encode_fids, encode_updates
from trilith.ps.loop import LoopRead, LoopStep, Position
from trilith.ps.optimizers import OPTIMIZERS, configurable_fields
from trilith.ps.optimizers.adaptive import UncorrectedAdam

if TYPE_CHECKING:
    from trilith.ps.optimizers import Optimizer

_ANY_POSITION = Position(-1, -1)
# The suffix of a table whose section has assigned weights.
_ASSIGNED = "\tassigned"
# The numbers of a step that precede its tables' settings.
_STEP_NUMBERS = 5
# An optimizer is sent as the place of its class here, followed by its settings, which are padded to a fixed number.
_OPTIMIZER_CLASSES: tuple[type[Optimizer], ...] = (*OPTIMIZERS.values(), UncorrectedAdam)
_SETTINGS = 8


def encode_read(read: LoopRead) -> Message:
    numbers = *(read.position or _ANY_POSITION), read.time_s
    return Message(Kind.LOOP_READ, numbers, (), encode_fids(read.fids))


def decode_read(message: Message) -> LoopRead:
    history, step, time_s = message.numbers
    position = Position(history, step)
    return LoopRead(decode_fids(message), None if position == _ANY_POSITION else position, time_s)


def encode_step(step: LoopStep, token: int) -> Message:
    """Encode a step and its writer's fencing token. The labels are the tables that have optimizer settings."""
    numbers: list[float] = [*step.position, token, step.event_ts_us, step.examples]
    for optimizer in step.optimizers.values():
        numbers += _encode_optimizer(optimizer)

    assigned = {table + _ASSIGNED: rows for table, rows in step.assigned.items()}
    sections = encode_updates(step.rows, {**step.state, **assigned})
    return Message(Kind.LOOP_STEP, numbers, tuple(step.optimizers), sections)


def decode_step(message: Message) -> tuple[LoopStep, int]:
    """Return a step and its writer's fencing token. Raises SpecError for invalid optimizer settings."""
    numbers = message.numbers[:_STEP_NUMBERS]
    if min(numbers) < 0:
        raise CorruptMessageError("a step has a negative position, fencing token, time or count")
    history, number, token, event_ts_us, examples = numbers

    by_table = batched(message.numbers[_STEP_NUMBERS:], 1 + _SETTINGS, strict=True)
    optimizers = {
        table: _decode_optimizer(*settings)
        for table, settings in zip(message.labels, by_table, strict=True)
    }

    rows, state = decode_updates(message)
    assigned_keys = [key for key in state if key.endswith(_ASSIGNED)]
    assigned = {key.removesuffix(_ASSIGNED): state.pop(key) for key in assigned_keys}
    position = Position(history, number)
    step = LoopStep(position, event_ts_us, examples, rows, optimizers, assigned, state)
    return step, token


def _encode_optimizer(optimizer: Optimizer) -> list[float]:
    settings = [float(getattr(optimizer, name)) for name in configurable_fields(optimizer)]
    padding = [0.0] * (_SETTINGS - len(settings))
    known_class = next(base for base in type(optimizer).__mro__ if base in _OPTIMIZER_CLASSES)
    return [_OPTIMIZER_CLASSES.index(known_class), *settings, *padding]


def _decode_optimizer(place: int, *settings: float) -> Optimizer:
    """Build an optimizer, which validates its settings. Invalid ones could leave rows that no checkpoint accepts."""
    if not 0 <= place < len(_OPTIMIZER_CLASSES):
        raise CorruptMessageError(f"a step has the unknown optimizer {place}")
    optimizer = _OPTIMIZER_CLASSES[place]
    return optimizer(**dict(zip(configurable_fields(optimizer), settings, strict=False)))
