"""Encode and decode the requests and responses of the shard data service.

Decoders raise CorruptMessageError for malformed input, and response decoders raise the error that the server
sent. Decoded arrays are views of the message.

Pushes, pulls and their responses are array messages, which consist of `numbers`, `groups` of named arrays, and string
`labels`. All other messages are lists of fields, and each such request starts with the three fields of its TargetShard.
Every read_*() call of a decoder consumes the next field, so the calls must have the order of the encoder's list.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, cast, get_args

from trilith.base.errors import CorruptMessageError, ShapeError
from trilith.ps.messages import (
    Arrival,
    LayerUpdate,
    Origin,
    PulledWeights,
    Push,
    PushReceipt,
    Rotation,
    RowGradients,
    StateUpdate,
    Turn,
)
from trilith.ps.net.grpc_errors import deserialize_error, serialize_error
from trilith.ps.net.selection import Selection
from trilith.ps.net.wire import Message, MessageKind, encode_message, pack_message
from trilith.ps.shard.alignment import Membership, Report, State, Window
from trilith.ps.store.formats.rows import BUCKETS, BucketRange
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base import arrays
    from trilith.base.errors import PsError
    from trilith.ps.block.block import Cursor
    from trilith.ps.block.fields import FieldReader
    from trilith.ps.messages import DensePull
    from trilith.ps.net.wire import ArrayMessage, Packed
    from trilith.ps.stream import Positions

# The largest valid number of embeddings per example (Origin.fields).
_MOST_FIELDS = 1 << 16
# The largest valid event time in a Report. A tick is two seconds.
_MOST_TICK = 1 << 62
# The most event times in a Report, which has those of a worker's 1st, 2nd, 4th, 8th, ... next example.
_MAX_TICKS = 32
# A push waits at most this long for its turn, even if it requests more.
_LONGEST_TURN_WAIT_MS = 1_000
# Array messages have a fixed count of numbers, so these values stand for absent ones.
_NO_VERSION = (-1,)
_NO_ORIGIN = (0, 0, 0.0)
_NO_TURN = Turn(after=0, token=0, wait_ms=0)
# A pull request has the index of its mode in this list. "views" arrives as True, because only copies can be sent.
_PULL_MODES: tuple[DensePull, ...] = (False, True, "small", "no_layers", "layers", "layer_lag")


class TargetShard(NamedTuple):
    """The shard that a request addresses, and the total number of shards.

    generation: The fencing token that the shard's leader must have, or None to accept any leader.
    """

    shard: int
    shards: int
    generation: int | None = None


class ReadRequest(NamedTuple):
    """A request for the model updates after version `after`, optionally filtered by `selection`."""

    target: TargetShard
    after: Cursor
    wait_ms: int
    selection: Selection | None


def encode_open_request(requested: TargetShard) -> bytes:
    """Encode a request for a connection, all of whose pushes and pulls address one shard."""
    return encode_message(MessageKind.OPEN, [*requested])


def decode_open_request(data: bytes) -> TargetShard:
    with Message(data, MessageKind.OPEN).header_reader(length=3) as head:
        return _target_shard(head)


def encode_open_response(port: int, ticket: bytes) -> bytes:
    return encode_message(MessageKind.OPENED, [port, ticket])


def decode_open_response(data: bytes) -> tuple[int, bytes]:
    with _decode_response(data, MessageKind.OPENED).header_reader(length=2) as head:
        port = head.read_int(least=1, most=65_535)
        ticket = head.read_bytes()
        return port, ticket


def encode_pull_request(fids: Mapping[str, arrays.U64], *, dense: DensePull) -> Packed:
    """Encode a pull request for uint64[n] feature IDs by table. Raises ShapeError."""
    mode = _PULL_MODES.index(True if dense == "views" else dense)
    return pack_message(MessageKind.PULL, (mode,), (fids,))


def decode_pull_request(message: ArrayMessage) -> tuple[dict[str, arrays.U64], DensePull]:
    _expect_kind(message, MessageKind.PULL)
    [mode] = message.numbers
    if not 0 <= mode < len(_PULL_MODES):
        raise CorruptMessageError(f"a pull has the unknown mode {mode}")
    return message.groups[0], _PULL_MODES[mode]


def encode_pull_response(pulled: PulledWeights) -> Packed:
    """Encode the weights that one shard returns to a worker. Raises ShapeError."""
    lag = pulled.layer_lag or {}
    numbers = (*(pulled.versions or _NO_VERSION), *lag.values())
    groups = pulled.rows, pulled.dense, pulled.row_kinds
    return pack_message(MessageKind.PULLED, numbers, groups, tuple(lag))


def decode_pull_response(message: ArrayMessage) -> PulledWeights:
    _expect_kind(message, MessageKind.PULLED)
    rows, dense, row_kinds = message.groups
    version, *lagging_offsets = message.numbers
    versions = (version,) if version >= 0 else ()  # _NO_VERSION is negative
    lag = dict(zip(message.labels, lagging_offsets, strict=True)) if lagging_offsets else None
    return PulledWeights(rows, dense, versions, lag, row_kinds)


def encode_push_request(push: Push) -> Packed:
    """Encode a request that sends gradients to a shard. Raises ShapeError for inconsistent arrays."""
    fids = {}
    grads = {}
    counts = {}
    projections = {}
    occurrences = {}
    kinds = {}
    state_fids = {}
    state = {}
    for table, part in push.rows.items():
        if not part.fids.shape == part.grads.shape[:1] == part.counts.shape:
            raise ShapeError(
                f"table {table!r}: the shapes of fids {list(part.fids.shape)}, grads "
                f"{list(part.grads.shape)} and counts {list(part.counts.shape)} do not match; pass "
                "uint64[n], float32[n, width] and uint32[n]"
            )
        fids[table] = part.fids
        grads[table] = part.grads
        counts[table] = part.counts
        if part.projections is not None:
            projections[table] = part.projections
        if part.occurrences is not None:
            occurrences[table] = part.occurrences
        if part.row_kinds is not None:
            kinds[table] = part.row_kinds
    for table, update in push.state.items():
        update.check(table)
        state_fids[table], state[table] = update

    # decode_push_request() names these numbers in order. They end with the bounds of each span, whose partition is
    # sent as a label.
    origin = push.origin
    ingest_us = push.ingest_us
    numbers: list[float] = [
        push.event_ts_us,
        ingest_us is not None,
        ingest_us or 0,
        push.generation,
    ]
    numbers += (origin.versions[0], origin.fields, origin.weight) if origin else _NO_ORIGIN
    numbers += push.examples, *(push.turn or _NO_TURN), push.covered_us, push.layers
    for span in push.spans:
        numbers += span.begin, span.end

    groups = fids, grads, counts, projections, push.dense, state_fids, state, occurrences, kinds
    return pack_message(
        MessageKind.PUSH, numbers, groups, tuple(span.partition for span in push.spans)
    )


def decode_push_request(message: ArrayMessage) -> Push:
    """Decode a push. The shard checks the shapes of its arrays."""
    _expect_kind(message, MessageKind.PUSH)
    event_ts_us, has_ingest, ingest_us, generation, version, fields, weight = message.numbers[:7]
    examples, after, token, wait_ms, covered_us, layers, *span_bounds = message.numbers[7:]
    fids, grads, counts, projections, dense, state_fids, state, occurrences, kinds = message.groups

    is_origin_valid = version >= 0 and 0 <= fields <= _MOST_FIELDS and 0 <= weight <= 1
    if generation < 0 or examples < 0 or covered_us < 0 or not is_origin_valid:
        raise CorruptMessageError(
            "a push has an invalid fencing token, origin, time span or count of examples"
        )
    # Each trained table needs IDs, gradients and counts. Only those tables may have the optional arrays.
    optional = projections.keys() | occurrences.keys() | kinds.keys()
    are_gradients_complete = fids.keys() == grads.keys() == counts.keys() >= optional
    if not are_gradients_complete or state_fids.keys() != state.keys():
        raise CorruptMessageError("a push lacks some arrays of a table")
    begins = span_bounds[::2]
    ends = span_bounds[1::2]
    try:
        spans = tuple(map(Span, message.labels, begins, ends, strict=False))
        layer_update = LayerUpdate(layers)
    except ValueError as error:
        raise CorruptMessageError(f"invalid push message: {error}") from error

    rows = {}
    updates = {}
    for table, ids in fids.items():
        rows[table] = RowGradients(
            ids,
            grads[table],
            counts[table],
            projections.get(table),
            occurrences.get(table),
            kinds.get(table),
        )
    for table, ids in state_fids.items():
        updates[table] = StateUpdate(ids, state[table])

    # _NO_ORIGIN is recognized by its 0 fields, and _NO_TURN by its wait of 0.
    origin = Origin((version,), weight, fields) if fields else None
    ingest_us = ingest_us if has_ingest else None
    turn = Turn(after, token, min(wait_ms, _LONGEST_TURN_WAIT_MS)) if wait_ms > 0 else None
    return Push(
        spans,
        event_ts_us,
        ingest_us,
        generation,
        rows,
        dense,
        origin,
        updates,
        examples,
        turn,
        covered_us,
        layer_update,
    )


def encode_push_response(receipt: PushReceipt) -> Packed:
    return pack_message(
        MessageKind.RECEIPT,
        (receipt.applied, receipt.rows_created, receipt.rows_rejected, receipt.is_early),
    )


def decode_push_response(message: ArrayMessage) -> PushReceipt:
    _expect_kind(message, MessageKind.RECEIPT)
    applied, created, rejected, is_early = message.numbers
    return PushReceipt(bool(applied), created, rejected, bool(is_early))


def pack_error_response(error: PsError) -> Packed:
    """Encode the error that a shard sends instead of the response to a failed push or pull."""
    kind, facts = serialize_error(error)
    return pack_message(MessageKind.REJECTION, (), labels=(kind, facts.decode()))


def _expect_kind(message: ArrayMessage, kind: MessageKind) -> None:
    """Check a message's kind. Raise the error that a shard sent instead of a response."""
    if message.kind == kind:
        return

    # The kinds from PULLED upward are responses.
    expects_response = kind >= MessageKind.PULLED
    if expects_response and message.kind == MessageKind.REJECTION and len(message.labels) == 2:
        name, facts = message.labels
        # The JSON in `facts` includes the error's message. If it cannot be parsed, it serves as the message itself.
        raise deserialize_error(name, message=facts, facts=facts.encode())
    raise CorruptMessageError(
        f"received a message of kind {message.kind}, expected {kind.name.lower()}"
    )


def encode_fence_request(requested: TargetShard, owners: Mapping[str, int]) -> bytes:
    """Encode a request that gives a shard each partition's fencing token, to reject replaced workers."""
    return encode_message(MessageKind.FENCE, [*requested, sorted(owners.items())])


def decode_fence_request(data: bytes) -> tuple[TargetShard, dict[str, int]]:
    with Message(data, MessageKind.FENCE).header_reader(length=4) as head:
        return _target_shard(head), head.read_ints_by_name("owners")


def encode_fence_response() -> bytes:
    return encode_message(MessageKind.FENCED, [])


def decode_fence_response(data: bytes) -> None:
    with _decode_response(data, MessageKind.FENCED).header_reader(length=0):
        pass


def encode_positions_request(requested: TargetShard) -> bytes:
    return encode_message(MessageKind.POSITIONS, [*requested])


def decode_positions_request(data: bytes) -> TargetShard:
    with Message(data, MessageKind.POSITIONS).header_reader(length=3) as head:
        return _target_shard(head)


def encode_positions_response(positions: Positions) -> bytes:
    """Encode a shard's training progress: the next offset to train on in each stream partition."""
    return encode_message(MessageKind.REACHED, [sorted(positions.items())])


def decode_positions_response(data: bytes) -> Positions:
    with _decode_response(data, MessageKind.REACHED).header_reader(length=1) as head:
        return head.read_ints_by_name("positions")


def encode_align_request(requested: TargetShard, report: Report, wait_ms: int) -> bytes:
    """Encode a worker's event-time progress, and how long it will wait for permission to continue."""
    member = report.membership
    membership = None
    if member is not None:
        membership = [
            member.partitions,
            member.partitions_in_job,
            member.stage,
            member.batch_size,
            member.drift_ticks,
            int(member.timeout_s * 1_000),
        ]
    state = [report.state, report.ticks, report.fits_until, report.is_live]
    return encode_message(
        MessageKind.ALIGN, [*requested, *report.reader, *state, membership, wait_ms]
    )


def decode_align_request(data: bytes) -> tuple[TargetShard, Report, int]:
    with Message(data, MessageKind.ALIGN).header_reader(length=11) as head:
        requested = _target_shard(head)
        reader = (head.read_int(), head.read_str())  # the fencing token and the first partition

        state = head.read_str()
        listed = head.read_nested("ticks")
        ticks = tuple(listed.read_int(most=_MOST_TICK) for _ in range(listed.length))
        has_ticks = 0 < len(ticks) <= _MAX_TICKS
        needs_ticks = state == "waiting"
        if state not in get_args(State) or has_ticks != needs_ticks:
            raise head.corruption_error(
                f"has the worker state {state!r:.40} with {len(ticks)} event times, which is invalid"
            )

        fits_until = head.read_int(least=-1, most=_MOST_TICK)
        is_live = head.read_bool()
        member = head.read_optional_nested("membership")
        membership = None if member is None else _decode_membership(member)
        report = Report(reader, cast("State", state), ticks, fits_until, is_live, membership)
        wait_ms = head.read_int()
        return requested, report, wait_ms


def encode_align_response(window: Window | None) -> bytes:
    """Encode the event-time range that a worker may train on next, or None if it must ask again."""
    fields = None
    if window is not None:
        fields = [window.end, window.batch_size, window.has_barrier, window.is_behind]
    return encode_message(MessageKind.WINDOW, [fields])


def decode_align_response(data: bytes) -> Window | None:
    with _decode_response(data, MessageKind.WINDOW).header_reader(length=1) as head:
        fields = head.read_optional_nested("window")
        if fields is None:
            return None
        return Window(
            end=fields.read_int(least=-1),
            batch_size=fields.read_optional_int(),
            has_barrier=fields.read_bool(),
            is_behind=fields.read_bool(),
        )


def encode_meet_request(requested: TargetShard, arrival: Arrival, wait_ms: int) -> bytes:
    """Encode a worker's request to take turns with others, and how long it will wait for them."""
    fields = [
        arrival.generation,
        arrival.member,
        arrival.members,
        arrival.attempt,
        arrival.start,
        sorted(arrival.counted.items()),
    ]
    return encode_message(MessageKind.MEET, [*requested, *fields, wait_ms])


def decode_meet_request(data: bytes) -> tuple[TargetShard, Arrival, int]:
    with Message(data, MessageKind.MEET).header_reader(length=10) as head:
        requested = _target_shard(head)
        arrival = Arrival(
            generation=head.read_int(),
            member=head.read_int(),
            members=head.read_int(least=1),
            attempt=head.read_int(),
            start=head.read_optional_int(),
            counted=head.read_ints_by_name("counted"),
        )
        wait_ms = head.read_int()
        return requested, arrival, wait_ms


def encode_meet_response(rotation: Rotation | None) -> bytes:
    """Encode a worker's place among those that take turns, or None if it must ask again."""
    fields = None
    if rotation is not None:
        counted = sorted(rotation.counted.items())
        fields = [rotation.number, rotation.rank, rotation.workers, rotation.is_over, counted]
    return encode_message(MessageKind.ROTATION, [fields])


def decode_meet_response(data: bytes) -> Rotation | None:
    with _decode_response(data, MessageKind.ROTATION).header_reader(length=1) as head:
        fields = head.read_optional_nested("rotation")
        if fields is None:
            return None
        return Rotation(
            number=fields.read_int(),
            rank=fields.read_int(),
            workers=fields.read_int(least=1),
            is_over=fields.read_bool(),
            counted=fields.read_ints_by_name("counted"),
        )


def encode_read_request(
    requested: TargetShard, after: Cursor, wait_ms: int, selection: Selection | None = None
) -> bytes:
    """Encode a request for the model updates after version `after`, optionally filtered by `selection`."""
    head = [*requested, list(after), wait_ms]
    if selection is None:
        return encode_message(MessageKind.READ, head)
    return encode_message(MessageKind.READ_SELECTED, [*head, selection.tables, selection.buckets])


def decode_read_request(data: bytes) -> ReadRequest:
    message = Message(data, MessageKind.READ, MessageKind.READ_SELECTED)
    has_selection = message.kind is MessageKind.READ_SELECTED
    with message.header_reader(length=7 if has_selection else 5) as head:
        target = _target_shard(head)
        after = head.read_nested("cursor", 2).read_cursor()
        wait_ms = head.read_int()
        selection = _decode_selection(head) if has_selection else None
        return ReadRequest(target, after, wait_ms, selection)


def encode_base_request(requested: TargetShard, selection: Selection | None = None) -> bytes:
    """Encode a request for a shard's full snapshot, or for the selected part of it."""
    if selection is None:
        return encode_message(MessageKind.BASE, [*requested])
    return encode_message(
        MessageKind.BASE_SELECTED, [*requested, selection.tables, selection.buckets]
    )


def decode_base_request(data: bytes) -> tuple[TargetShard, Selection | None]:
    message = Message(data, MessageKind.BASE, MessageKind.BASE_SELECTED)
    has_selection = message.kind is MessageKind.BASE_SELECTED
    with message.header_reader(length=5 if has_selection else 3) as head:
        target = _target_shard(head)
        selection = _decode_selection(head) if has_selection else None
        return target, selection


def encode_block_response(n_bytes: int) -> bytes:
    """Encode a message that announces the size in bytes of the model update or snapshot that follows."""
    return encode_message(MessageKind.BLOCK, [n_bytes])


def decode_block_response(data: bytes) -> int:
    with _decode_response(data, MessageKind.BLOCK).header_reader(length=1) as head:
        return head.read_int()


def encode_error_response(error: PsError) -> bytes:
    """Encode an error message, which a shard sends instead of the normal response to a failed request."""
    kind, facts = serialize_error(error)
    return encode_message(MessageKind.REJECTION, [kind, str(error), facts])


def _decode_response(data: bytes, kind: MessageKind) -> Message:
    """Parse a response, or raise the error that was sent instead."""
    message = Message(data, kind, MessageKind.REJECTION)
    if message.kind is not MessageKind.REJECTION:
        return message
    with message.header_reader(length=3) as head:
        error = deserialize_error(
            kind=head.read_str(), message=head.read_str(), facts=head.read_bytes()
        )
    raise error


def _target_shard(head: FieldReader) -> TargetShard:
    return TargetShard(
        shard=head.read_int(), shards=head.read_int(least=1), generation=head.read_optional_int()
    )


def _decode_selection(head: FieldReader) -> Selection:
    tables = []
    for name, entry in head.read_named_entries("tables", 2):
        fields = entry.read_nested("columns")
        columns = tuple(fields.read_int() for _ in range(fields.length))
        if len(set(columns)) < len(columns):
            raise fields.corruption_error("lists a column twice")
        tables.append((name, columns))
    buckets = head.read_nested("buckets", 2)
    first = buckets.read_int(most=BUCKETS)
    end = buckets.read_int(least=first, most=BUCKETS)
    return Selection(tuple(tables), BucketRange(first, end))


def _decode_membership(fields: FieldReader) -> Membership:
    names = fields.read_nested("partitions")
    return Membership(
        partitions=tuple(names.read_str() for _ in range(names.length)),
        partitions_in_job=fields.read_int(),
        stage=fields.read_int(),
        batch_size=fields.read_optional_int(),
        drift_ticks=fields.read_optional_int(),
        timeout_s=fields.read_int() / 1_000,
    )
