"""Encode and decode the requests and responses of the shard data service.

Decoders raise CorruptMessageError for malformed input, and response decoders raise the error that the server
sent. Decoded arrays are views of the message.
"""

from __future__ import annotations

from dataclasses import astuple
from typing import TYPE_CHECKING, NamedTuple, cast, get_args

from trilith.base.errors import CorruptMessageError, ShapeError
from trilith.ps.alignment import Membership, Report, State, Window
from trilith.ps.grpc_errors import error_of, facts_of
from trilith.ps.messages import Origin, Pulled, Push, PushReceipt, RowGradients, StateUpdate
from trilith.ps.net.selection import Selection
from trilith.ps.net.wire import F32, U32, U64, Message, MessageKind, little, seal_message
from trilith.ps.store.rows import BUCKETS, BucketRange
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base import arrays
    from trilith.base.errors import PsError
    from trilith.ps.block.block import Cursor
    from trilith.ps.block.fields import Fields
    from trilith.ps.stream import Positions

# A limit on the dimensions that a header may declare, far above any real model.
_MAX_RANK = 32
_MOST_TICK = 1 << 62
# A report has one tick for each power of two of its examples.
_MAX_TICKS = 32


class TargetShard(NamedTuple):
    """The shard that a request addresses, and the total number of shards.

    generation: The fencing token that the shard's leader must have, or None to accept any leader.
    """

    shard: int
    shards: int
    generation: int | None = None


def pull_request(requested: TargetShard, fids: Mapping[str, arrays.U64], *, dense: bool) -> bytes:
    """Encode a pull request for uint64[n] feature IDs by table. Raises ShapeError."""
    arrays = []
    for table, wanted in fids.items():
        if wanted.ndim != 1:
            raise ShapeError(
                f"the fids of table {table!r} must be uint64[n], but have shape {list(wanted.shape)}"
            )
        arrays.append(little(wanted, U64, f"fids of table {table!r}"))
    tables = [[table, wanted.size] for table, wanted in fids.items()]
    return seal_message(MessageKind.PULL, [*requested, tables, dense], arrays)


def read_pull_request(data: bytes | memoryview) -> tuple[TargetShard, dict[str, arrays.U64], bool]:
    message = Message(data, MessageKind.PULL)
    with message.reading(5) as head:
        requested = _requested(head)
        fids: dict[str, arrays.U64] = {}
        for entry in head.entries("tables", 2):
            table = _new_name(entry, fids)
            fids[table] = message.array(U64, entry.integer())
        dense = head.flag()
    return requested, fids, dense


def pulled_response(pulled: Pulled) -> bytes:
    """Encode the weights that a shard returns to a worker. Raises ShapeError."""
    tables, dense, arrays = [], [], []
    for table, rows in pulled.rows.items():
        if rows.ndim != 2:
            raise ShapeError(
                f"the rows of table {table!r} must have two dimensions, but have shape {list(rows.shape)}"
            )
        tables.append([table, *rows.shape])
        arrays.append(little(rows, F32, f"rows of table {table!r}"))
    for name, value in pulled.dense.items():
        dense.append([name, list(value.shape)])
        arrays.append(little(value, F32, f"dense variable {name!r}"))
    return seal_message(MessageKind.PULLED, [tables, dense, pulled.versions], arrays)


def read_pulled_response(data: bytes | memoryview) -> Pulled:
    message = _read_response(data, MessageKind.PULLED)
    with message.reading(3) as head:
        rows: dict[str, arrays.F32] = {}
        for entry in head.entries("tables", 3):
            table = _new_name(entry, rows)
            rows[table] = message.array(F32, entry.integer(), entry.integer())
        dense, versions = _read_dense(message, head), head.inner("versions")
        return Pulled(rows, dense, tuple(versions.integer() for _ in range(versions.length)))


def push_request(requested: TargetShard, push: Push) -> bytes:
    """Encode a request that sends gradients to a shard. Raises ShapeError for inconsistent arrays."""
    tables, dense, arrays = [], [], []
    for table, part in push.rows.items():
        rows = part.fids.size
        shapes = (part.fids.shape, part.grads.shape[:1], part.counts.shape)
        if part.grads.ndim != 2 or shapes != ((rows,),) * 3:
            raise ShapeError(
                f"table {table!r}: the shapes of fids {list(part.fids.shape)}, grads "
                f"{list(part.grads.shape)} and counts {list(part.counts.shape)} do not match; pass "
                "uint64[n], float32[n, width] and uint32[n]"
            )
        tables.append([table, *part.grads.shape, part.projections is not None])
        arrays += [
            little(part.fids, U64, f"fids of table {table!r}"),
            little(part.grads, F32, f"gradients of table {table!r}"),
            little(part.counts, U32, f"counts of table {table!r}"),
        ]
        if part.projections is not None:
            arrays.append(little(part.projections, F32, f"projections of table {table!r}"))
    for name, grad in push.dense.items():
        dense.append([name, list(grad.shape)])
        arrays.append(little(grad, F32, f"gradient of dense variable {name!r}"))
    for table, update in push.state.items():
        update.check(table)
        arrays += [
            little(update.fids, U64, f"fids of table {table!r}"),
            little(update.rows, F32, f"state update of table {table!r}"),
        ]
    head = [
        *requested,
        [[span.partition, span.begin, span.end] for span in push.spans],
        push.event_ts_us,
        push.ingest_us,
        push.generation,
        tables,
        dense,
        push.origin and [push.origin.versions[0], push.origin.weight, push.origin.fields],
        [[table, *update.rows.shape] for table, update in push.state.items()],
    ]
    return seal_message(MessageKind.PUSH, head, arrays)


def read_push_request(data: bytes | memoryview) -> tuple[TargetShard, Push]:
    message = Message(data, MessageKind.PUSH)
    with message.reading(11) as head:
        requested = _requested(head)
        spans = tuple(
            Span(at.text(), at.integer(), at.integer()) for at in head.entries("spans", 3)
        )
        event_ts_us = head.time_us()
        ingest_us = head.optional_time_us()
        generation = head.integer()
        rows: dict[str, RowGradients] = {}
        for entry in head.entries("tables", 4):
            table = _new_name(entry, rows)
            n, width = entry.integer(), entry.integer()
            rows[table] = RowGradients(
                message.array(U64, n),
                message.array(F32, n, width),
                message.array(U32, n),
                message.array(F32, n) if entry.flag() else None,
            )
        dense, origin = _read_dense(message, head), _origin(head)
        state: dict[str, StateUpdate] = {}
        for entry in head.entries("state tables", 3):
            table, n, width = _new_name(entry, state), entry.integer(), entry.integer()
            state[table] = StateUpdate(message.array(U64, n), message.array(F32, n, width))
        return requested, Push(
            spans, event_ts_us, ingest_us, generation, rows, dense, origin, state
        )


def receipt_response(receipt: PushReceipt) -> bytes:
    fields = [receipt.applied, receipt.rows_created, receipt.rows_rejected]
    return seal_message(MessageKind.RECEIPT, fields)


def read_receipt_response(data: bytes | memoryview) -> PushReceipt:
    with _read_response(data, MessageKind.RECEIPT).reading(3) as head:
        return PushReceipt(head.flag(), head.integer(), head.integer())


def fence_request(requested: TargetShard, owners: Mapping[str, int]) -> bytes:
    """Encode a request that gives a shard each partition's fencing token, to reject replaced workers."""
    return seal_message(MessageKind.FENCE, [*requested, sorted(owners.items())])


def read_fence_request(data: bytes) -> tuple[TargetShard, dict[str, int]]:
    with Message(data, MessageKind.FENCE).reading(4) as head:
        return _requested(head), head.numbers_by_name("owners")


def fenced_response() -> bytes:
    return seal_message(MessageKind.FENCED, [])


def read_fenced_response(data: bytes) -> None:
    with _read_response(data, MessageKind.FENCED).reading(0):
        pass


def positions_request(requested: TargetShard) -> bytes:
    return seal_message(MessageKind.POSITIONS, [*requested])


def read_positions_request(data: bytes) -> TargetShard:
    with Message(data, MessageKind.POSITIONS).reading(3) as head:
        return _requested(head)


def positions_response(positions: Positions) -> bytes:
    """Encode a shard's training progress: the next offset to train on in each stream partition."""
    return seal_message(MessageKind.REACHED, [sorted(positions.items())])


def read_positions_response(data: bytes) -> Positions:
    with _read_response(data, MessageKind.REACHED).reading(1) as head:
        return head.numbers_by_name("positions")


def align_request(requested: TargetShard, report: Report, wait_ms: int) -> bytes:
    """Encode a worker's event-time progress, and how long it will wait for permission to continue."""
    member = report.membership
    joins = member and [
        member.partitions,
        member.partitions_in_job,
        member.stage,
        member.batch_size,
        member.drift_ticks,
        int(member.timeout_s * 1_000),
    ]
    state = [report.state, report.ticks, report.fits_until, report.is_live]
    return seal_message(MessageKind.ALIGN, [*requested, *report.reader, *state, joins, wait_ms])


def read_align_request(data: bytes) -> tuple[TargetShard, Report, int]:
    with Message(data, MessageKind.ALIGN).reading(11) as head:
        requested, reader, state = _requested(head), (head.integer(), head.text()), head.text()
        listed = head.inner("ticks")
        ticks = tuple(listed.integer(most=_MOST_TICK) for _ in range(listed.length))
        if state not in get_args(State) or (state == "waiting") != (0 < len(ticks) <= _MAX_TICKS):
            raise head.malformed(
                f"has the worker state {state!r:.40} with {len(ticks)} event times, which is invalid"
            )
        fits_until, is_live = head.integer(least=-1, most=_MOST_TICK), head.flag()
        member = head.optional_inner("membership")
        joins = None if member is None else _membership(member)
        report = Report(reader, cast("State", state), ticks, fits_until, is_live, joins)
        return requested, report, head.integer()


def window_response(window: Window | None) -> bytes:
    """Encode the event-time range that a worker may train on next, or None if it must ask again."""
    return seal_message(MessageKind.WINDOW, [window and astuple(window)])


def read_window_response(data: bytes) -> Window | None:
    with _read_response(data, MessageKind.WINDOW).reading(1) as head:
        one = head.optional_inner("window")
        if one is None:
            return None
        return Window(one.integer(least=-1), one.optional_integer(), one.flag(), one.flag())


def read_request(
    requested: TargetShard, after: Cursor, wait_ms: int, selection: Selection | None = None
) -> bytes:
    """Encode a request for the model updates after version `after`, optionally filtered by `selection`."""
    head = [*requested, list(after), wait_ms]
    if selection is None:
        return seal_message(MessageKind.READ, head)
    return seal_message(MessageKind.READ_SELECTED, [*head, selection.tables, selection.buckets])


def read_read_request(data: bytes) -> tuple[TargetShard, Cursor, int, Selection | None]:
    message = Message(data, MessageKind.READ, MessageKind.READ_SELECTED)
    selects = message.kind is MessageKind.READ_SELECTED
    with message.reading(7 if selects else 5) as head:
        requested, after, wait_ms = (
            _requested(head),
            head.inner("cursor", 2).cursor(),
            head.integer(),
        )
        return requested, after, wait_ms, _selection(head) if selects else None


def base_request(requested: TargetShard, selection: Selection | None = None) -> bytes:
    """Encode a request for a shard's full snapshot, or for the selected part of it."""
    if selection is None:
        return seal_message(MessageKind.BASE, [*requested])
    return seal_message(
        MessageKind.BASE_SELECTED, [*requested, selection.tables, selection.buckets]
    )


def read_base_request(data: bytes) -> tuple[TargetShard, Selection | None]:
    message = Message(data, MessageKind.BASE, MessageKind.BASE_SELECTED)
    selects = message.kind is MessageKind.BASE_SELECTED
    with message.reading(5 if selects else 3) as head:
        return _requested(head), _selection(head) if selects else None


def block_response(n_bytes: int) -> bytes:
    """Encode a message that announces the size in bytes of the model update or snapshot that follows."""
    return seal_message(MessageKind.BLOCK, [n_bytes])


def read_block_response(data: bytes) -> int:
    with _read_response(data, MessageKind.BLOCK).reading(1) as head:
        return head.integer()


def rejection(error: PsError) -> bytes:
    """Encode an error message, which a shard sends instead of the normal response to a failed request."""
    kind, facts = facts_of(error)
    return seal_message(MessageKind.REJECTION, [kind, str(error), facts])


def _read_response(data: bytes | memoryview, kind: MessageKind) -> Message:
    """Parse a response, or raise the error that was sent instead."""
    message = Message(data, kind, MessageKind.REJECTION)
    if message.kind is not MessageKind.REJECTION:
        return message
    with message.reading(3) as head:
        error = error_of(head.text(), head.text(), head.octets())
    raise error


def _requested(head: Fields) -> TargetShard:
    return TargetShard(head.integer(), head.integer(least=1), head.optional_integer())


def _selection(head: Fields) -> Selection:
    tables = []
    for name, entry in head.named("tables", 2):
        fields = entry.inner("columns")
        columns = tuple(fields.integer() for _ in range(fields.length))
        if len(set(columns)) < len(columns):
            raise fields.malformed("lists a column twice")
        tables.append((name, columns))
    buckets = head.inner("buckets", 2)
    first = buckets.integer(most=BUCKETS)
    return Selection(tuple(tables), BucketRange(first, buckets.integer(first, BUCKETS)))


def _origin(head: Fields) -> Origin | None:
    fields = head.optional_inner("origin")
    if fields is None:
        return None
    version, weight = fields.integer(), fields.take()
    if not isinstance(weight, float) or not 0 <= weight <= 1:
        raise fields.malformed(f"has the weight {weight!r:.40}, expected a number from 0 to 1")
    return Origin((version,), weight, fields.integer(least=1, most=1 << 16))


def _membership(fields: Fields) -> Membership:
    names = fields.inner("partitions")
    return Membership(
        tuple(names.text() for _ in range(names.length)),
        fields.integer(),
        fields.integer(),
        fields.optional_integer(),
        fields.optional_integer(),
        fields.integer() / 1_000,
    )


def _new_name(entry: Fields, before: Mapping[str, object]) -> str:
    name = entry.text()
    if name in before:
        raise CorruptMessageError(f"a message contains the name {name!r} twice")
    return name


def _read_dense(message: Message, head: Fields) -> dict[str, arrays.F32]:
    dense: dict[str, arrays.F32] = {}
    for entry in head.entries("dense", 2):
        name = _new_name(entry, dense)
        shape = entry.inner("shape")
        if shape.length > _MAX_RANK:
            raise CorruptMessageError(
                f"dense variable {name!r} has too many dimensions ({shape.length})"
            )
        dense[name] = message.array(F32, *(shape.integer() for _ in range(shape.length)))
    return dense
