"""Convert pushes, pulls, window reports and their responses to and from the messages of a frame.

Encoders of requests raise ShapeError. Decoders raise CorruptMessageError, and leave the checks of a model's shapes and
values to the shard. A response may join those of several shards (ps.exchange.scattering).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast, get_args

import numpy as np

from trilith.base.errors import CorruptMessageError, ShapeError
from trilith.ps.exchange.errors import deserialize_error, serialize_error
from trilith.ps.exchange.frames import DTYPES, MATRICES, Frame, Kind, Message
from trilith.ps.messages import (
    LayerUpdate,
    Origin,
    PulledWeights,
    Push,
    PushReceipt,
    RowGradients,
    StateUpdate,
    Turn,
)
from trilith.ps.shard.alignment import Membership, Report, State, Window
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, U64
    from trilith.base.errors import PsError
    from trilith.ps.exchange.frames import Array, Section
    from trilith.ps.messages import DensePull

# The largest valid number of embeddings per example (Origin.fields).
_MOST_FIELDS = 1 << 16
# The largest valid event time in a Report. A tick is two seconds.
_MOST_TICK = 1 << 62
# The most event times in a Report, which has those of a worker's 1st, 2nd, 4th, 8th, ... next example.
_MAX_TICKS = 32
# A request waits at most this long for its turn or its window, even if it requests more.
_LONGEST_WAIT_MS = 1_000

# A message has a fixed count of numbers, so these values stand for absent ones.
_ABSENT = -1
_NO_TURN = Turn(after=0, token=0, wait_ms=0)
_NO_ORIGIN = Origin(versions=(0,), weight=0.0, fields=0)
_NO_MEMBERSHIP = Membership((), _ABSENT, 0, None, None, timeout_s=0.0)

# A pull request has the index of its mode in this list. "views" arrives as True, because only copies can be sent.
_PULL_MODES: tuple[DensePull, ...] = (False, True, "small", "no_layers", "layers", "layer_lag")
_LAYER_UPDATES = tuple(LayerUpdate)
_STATES = get_args(State)


def _section(key: str, **optional_arrays: Array | None) -> Section:
    """Return a table's part of a request. Raises ShapeError unless each array has one row for each feature ID."""
    arrays = {name: array for name, array in optional_arrays.items() if array is not None}
    count = arrays["fids"].size
    width = 0
    for name, array in arrays.items():
        rank = 2 if name in MATRICES else 1
        if array.dtype != DTYPES[name] or array.ndim != rank or len(array) != count:
            expected = f"{DTYPES[name].name}[{count}{', width' if rank == 2 else ''}]"
            raise ShapeError(
                f"table {key!r}: {name} must be {expected}, not {array.dtype}{list(array.shape)}"
            )
        if name in MATRICES:
            width = array.shape[1]
    return key, width, arrays


def _check_dense(dense: Mapping[str, F32]) -> None:
    for name, array in dense.items():
        if array.dtype != np.float32:
            raise ShapeError(f"dense variable {name!r} must be float32, not {array.dtype}")


def encode_fids(fids: Mapping[str, U64]) -> list[Section]:
    return [_section(key, fids=ids) for key, ids in fids.items()]


def decode_fids(message: Message) -> dict[str, U64]:
    fids = {}
    for key, _, arrays in message.sections:
        if "fids" not in arrays:
            raise CorruptMessageError("a pull lacks the feature IDs of a table")
        fids[key] = arrays["fids"]
    return fids


def encode_updates(
    gradients: Mapping[str, RowGradients], state: Mapping[str, StateUpdate]
) -> list[Section]:
    sections = [
        _section(
            key,
            fids=part.fids,
            grads=part.grads,
            counts=part.counts,
            projections=part.projections,
            occurrences=part.occurrences,
            row_kinds=part.row_kinds,
        )
        for key, part in gradients.items()
    ]
    return sections + [_section(key, fids=fids, rows=rows) for key, (fids, rows) in state.items()]


def decode_updates(message: Message) -> tuple[dict[str, RowGradients], dict[str, StateUpdate]]:
    gradients = {}
    state = {}
    try:
        for key, _, arrays in message.sections:
            # The arrays are named after these classes' fields, so a missing or surplus one raises TypeError.
            if "grads" in arrays:
                gradients[key] = RowGradients(**arrays)
            else:
                state[key] = StateUpdate(**arrays)
    except TypeError as error:
        raise CorruptMessageError(f"a push is invalid: {error}") from error
    return gradients, state


def encode_pull(fids: Mapping[str, U64], *, dense: DensePull) -> Message:
    mode = _PULL_MODES.index(True if dense == "views" else dense)
    return Message(Kind.PULL, (mode,), (), encode_fids(fids))


def decode_pull(message: Message) -> tuple[dict[str, U64], DensePull]:
    [mode] = message.numbers
    if not 0 <= mode < len(_PULL_MODES):
        raise CorruptMessageError(f"a pull has the unknown mode {mode}")
    return decode_fids(message), _PULL_MODES[mode]


def encode_pulled(pulled: PulledWeights) -> Message:
    """Encode one shard's weights. The numbers are its version, and then the offsets of its lagging layers."""
    kinds = pulled.row_kinds
    sections: list[Section] = []
    for key, rows in pulled.rows.items():
        arrays = {"rows": rows, "row_kinds": kinds[key]} if key in kinds else {"rows": rows}
        sections.append((key, rows.shape[1], cast("dict[str, Array]", arrays)))

    lag = pulled.layer_lag or {}
    numbers = (*(pulled.versions or (_ABSENT,)), *lag.values())
    return Message(Kind.PULLED, numbers, tuple(lag), sections, pulled.dense)


def decode_pulled(message: Message) -> PulledWeights:
    _expect_kind(message, Kind.PULLED)
    rows = {}
    row_kinds = {}
    for key, _, arrays in message.sections:
        if "rows" not in arrays:
            raise CorruptMessageError("a response lacks the rows of a table")
        rows[key] = arrays["rows"]
        if "row_kinds" in arrays:
            row_kinds[key] = arrays["row_kinds"]

    numbers = message.numbers
    numbers_per_shard = 1 + len(message.labels)
    versions = () if numbers[0] == _ABSENT else tuple(numbers[::numbers_per_shard])
    lag = dict(zip(message.labels, numbers[1:], strict=False)) or None
    return PulledWeights(rows, message.dense, versions, lag, row_kinds)


def encode_push(push: Push) -> Message:
    """Encode a push. Its first number is the first version of its origin, and its labels are its partitions."""
    sections = encode_updates(push.rows, push.state)
    _check_dense(push.dense)

    # decode_push() names these numbers in order.
    origin = push.origin or _NO_ORIGIN
    turn = push.turn or _NO_TURN
    numbers = [origin.versions[0], origin.fields, push.generation, push.examples, push.covered_us]
    numbers += push.event_ts_us, push.layers, turn.after, turn.token
    floats = [origin.weight, turn.wait_ms]
    bounds = [offset for span in push.spans for offset in (span.begin, span.end)]
    partitions = tuple(span.partition for span in push.spans)
    return Message(Kind.PUSH, [*numbers, *floats, *bounds], partitions, sections, push.dense)


def decode_push(message: Message) -> Push:
    numbers = message.numbers
    version, fields, generation, examples, covered_us, event_ts_us = numbers[:6]
    layers, after, token, weight, wait_ms = numbers[6:11]
    is_origin_valid = version >= 0 and 0 <= fields <= _MOST_FIELDS and 0 <= weight <= 1
    if generation < 0 or examples < 0 or covered_us < 0 or not is_origin_valid:
        raise CorruptMessageError(
            "a push has an invalid fencing token, origin, time span or count of examples"
        )
    if not 0 <= layers < len(_LAYER_UPDATES):
        raise CorruptMessageError(f"a push has the unknown kind of layer update {layers}")

    rows, state = decode_updates(message)
    try:
        spans = tuple(map(Span, message.labels, numbers[11::2], numbers[12::2], strict=True))
    except ValueError as error:
        raise CorruptMessageError(f"a push is invalid: {error}") from error

    return Push(
        spans,
        event_ts_us,
        generation,
        rows,
        message.dense,
        Origin((version,), weight, fields) if fields else None,
        state,
        examples,
        Turn(after, token, int(min(wait_ms, _LONGEST_WAIT_MS))) if wait_ms > 0 else None,
        covered_us,
        _LAYER_UPDATES[layers],
    )


def encode_receipt(receipt: PushReceipt) -> Message:
    numbers = receipt.applied, receipt.rows_created, receipt.rows_rejected, receipt.is_early
    return Message(Kind.RECEIPT, numbers)


def decode_receipts(message: Message) -> list[PushReceipt]:
    """Return the receipt of each shard that has responded."""
    _expect_kind(message, Kind.RECEIPT)
    numbers = message.numbers
    applied = map(bool, numbers[0::4])
    is_early = map(bool, numbers[3::4])
    return list(map(PushReceipt, applied, numbers[1::4], numbers[2::4], is_early, strict=True))


def encode_report(report: Report, wait_s: float) -> Message:
    """Encode a worker's progress in event time, and how long it will wait for permission to continue."""
    generation, first_partition = report.reader
    member = report.membership or _NO_MEMBERSHIP
    unused_ticks = [0] * (_MAX_TICKS - len(report.ticks))

    # decode_report() names these numbers in order.
    numbers: list[float] = [generation, report.fits_until, report.is_live, int(wait_s * 1_000)]
    numbers += member.partitions_in_job, member.stage
    numbers += _or_absent(member.batch_size), _or_absent(member.drift_ticks)
    numbers += _STATES.index(report.state), len(report.ticks), *report.ticks, *unused_ticks
    return Message(Kind.REPORT, [*numbers, member.timeout_s], (first_partition, *member.partitions))


def decode_report(message: Message) -> tuple[Report, float]:
    """Return a report, and the seconds for which it may wait."""
    numbers = message.numbers
    generation, fits_until, is_live, wait_ms = numbers[:4]
    state, tick_count = numbers[8:10]
    if not message.labels or not 0 <= state < len(_STATES) or not 0 <= tick_count <= _MAX_TICKS:
        raise CorruptMessageError("a report has no partition, or an invalid state or length")

    ticks = tuple(numbers[10 : 10 + tick_count])
    has_needed_ticks = bool(ticks) == (_STATES[state] == "waiting")
    are_ticks_valid = not ticks or (min(ticks) >= 0 and max(ticks) <= _MOST_TICK)
    if not (has_needed_ticks and are_ticks_valid and -1 <= fits_until <= _MOST_TICK):
        raise CorruptMessageError(f"a report in the state {_STATES[state]} has invalid event times")

    reader = generation, message.labels[0]
    membership = _decode_membership(message)
    report = Report(reader, _STATES[state], ticks, fits_until, bool(is_live), membership)
    return report, min(wait_ms, _LONGEST_WAIT_MS) / 1_000


def _decode_membership(message: Message) -> Membership | None:
    partitions_in_job, stage, batch_size, drift_ticks = message.numbers[4:8]
    if partitions_in_job == _ABSENT:
        return None
    timeout_s = message.numbers[-1]
    are_limits_valid = batch_size >= _ABSENT and _ABSENT <= drift_ticks < _MOST_TICK
    if not (partitions_in_job >= 0 and stage >= 0 and timeout_s >= 0 and are_limits_valid):
        raise CorruptMessageError("a report has an invalid membership")
    limits = _unless_absent(batch_size), _unless_absent(drift_ticks)
    return Membership(message.labels[1:], partitions_in_job, stage, *limits, timeout_s)


def encode_window(window: Window | None) -> Message:
    """Encode the event-time range that a worker may train on next, or None if it must report again."""
    if window is None:
        return Message(Kind.WINDOW, (False, 0, 0, 0, 0))
    batch_size = _or_absent(window.batch_size)
    numbers = True, window.end, batch_size, window.has_barrier, window.is_behind
    return Message(Kind.WINDOW, numbers)


def decode_window(message: Message) -> Window | None:
    _expect_kind(message, Kind.WINDOW)
    is_granted, end, batch_size, has_barrier, is_behind = message.numbers
    if not is_granted:
        return None
    return Window(end, _unless_absent(batch_size), bool(has_barrier), bool(is_behind))


def encode_rejection(error: PsError) -> Message:
    """Encode the error that a shard sends instead of all responses to a frame."""
    kind, facts = serialize_error(error)
    return Message(Kind.REJECTION, (), (kind, facts.decode()))


def open_response(data: memoryview) -> Frame:
    """Verify a shard's frame. Raises CorruptMessageError, or the error that the shard has sent."""
    frame = Frame(data)
    first = frame.layout.messages[0]
    if first.kind != Kind.REJECTION:
        return frame
    match first.labels:
        case (kind, facts):
            # The JSON in `facts` includes the error's message. If it cannot be parsed, it serves as the message itself.
            raise deserialize_error(kind, message=facts, facts=facts.encode())
    raise CorruptMessageError("a rejection has no error")


def _expect_kind(message: Message, kind: Kind) -> None:
    if message.kind != kind:
        raise CorruptMessageError(
            f"received a message of kind {message.kind}, expected {kind.name.lower()}"
        )


def _or_absent(number: int | None) -> int:
    return _ABSENT if number is None else number


def _unless_absent(number: Any) -> int | None:
    return None if number == _ABSENT else int(number)
