"""Conversion of tf.train.Example messages to columns (docs/reference/input-data.md#tfrecord).

The kernels share these arrays:

data, spans: The bytes of all messages, and each message's [begin, end) in them.
faults: For each message, 0 or an index into REASONS. The kernels set faults, and skip messages that have one.
table: A hash table of feature names. A row is (hash, column + 1, begin, end), or zeros if it is free.
cells: cells[column, message] is the position of the feature's list in `data`, or 0 if it is absent.
sizes: sizes[column, kind] is the total size in bytes of the lists of strings (1), floats (2) or integers (3).
"""

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from google.protobuf.struct_pb2 import Struct, Value
from google.protobuf.wrappers_pb2 import BytesValue

from trilith.base.reasons import Reason, ReasonCode
from trilith.ingest.arrow import filter_rows
from trilith.ingest.kernels.tf_example import FLOATS, INTS, find_features, read_values
from trilith.ingest.sources.text.records import printable_text
from trilith.ingest.stream.events import EventChunk, RejectedRecord
from trilith.model.columns.arrow import take_rows
from trilith.model.columns.values import unify_types

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import I64, U8
    from trilith.ps.stream import Span

# The message for each fault code of the kernels.
REASONS = (
    "",
    "a wrong checksum",
    "not a valid tf.train.Example; convert other messages, such as Monolith's own, to that",
    "a tf.train.SequenceExample or another message; write its lists as features of a tf.train.Example",
    Reason("longer than source.max_record_bytes", ReasonCode.TOO_LONG),
)
# The reader sets this fault itself.
TOO_LONG = len(REASONS) - 1


class ExampleParser:
    """A thread-safe parser of the features `select`, or of all features if that is None."""

    def __init__(self, select: Sequence[str] | None) -> None:
        self._select = None if select is None else list(dict.fromkeys(select))
        # The kernel builds its table of names from messages, so make an example with each selected name. A Struct has
        # the wire format of Features, and a BytesValue wraps it in field 1, as an Example does.
        maps = [Struct(fields={name: Value()}).SerializeToString() for name in select or ()]
        examples = [BytesValue(value=features).SerializeToString() for features in maps]
        self._table = _hash_names(*_join(examples))

    def parse(self, span: Span, offsets: I64, messages: Sequence[bytes]) -> EventChunk:
        return self.parse_spans(span, offsets, *_join(messages))

    def parse_spans(self, span: Span, offsets: I64, data: U8, spans: I64, faults: U8) -> EventChunk:
        """Parse the messages at the ranges `spans` (int64[n, 2]), and reject those with a fault."""
        names = self._select
        if names is None:
            parser = ExampleParser(feature_names(data, spans, faults))
            return parser.parse_spans(span, offsets, data, spans, faults)

        # find_features() locates each feature in each message (`cells`), and adds up its size by type (`sizes`).
        # The 8 extra cells keep the columns in different cache sets. The extra column keeps `cells` from being empty,
        # which would make the kernel add names to the table.
        cells = np.zeros((len(names) + 1, len(spans) + 8), np.int64)
        sizes = np.zeros((len(names), 4), np.int64)
        find_features(data, spans, faults, self._table, cells, sizes)
        columns = {
            name: _read_column(data, cells[index], sizes[index], faults)
            for index, name in enumerate(names)
        }
        batch = pa.record_batch(columns or {"nothing": pa.nulls(len(spans))})

        rejected = []
        for row in np.flatnonzero(faults):
            reason = REASONS[faults[row]]
            text = printable_text(bytes(data[slice(*spans[row])]))
            rejected.append(RejectedRecord(span.partition, int(offsets[row]), reason, text))
        if rejected:
            offsets = offsets[faults == 0]
            batch = filter_rows(batch, faults == 0)
        return EventChunk(span, offsets, batch if names else batch.select([]), rejected)


def feature_names(data: U8, spans: I64, faults: U8) -> list[str]:
    """Return the sorted names in the valid messages, and set the faults of the others."""
    # The first pass sets the faults, but its table also has names from invalid messages. The second pass skips those.
    _hash_names(data, spans, faults)
    table = _hash_names(data, spans, faults)
    is_used = table[:, 1] > 0
    name_spans = table[is_used, 2:]
    return sorted(bytes(data[begin:end]).decode(errors="replace") for begin, end in name_spans)


def _join(messages: Sequence[bytes]) -> tuple[U8, I64, U8]:
    """Return the messages' joined bytes, their ranges in those, and a fault code of 0 for each."""
    data = bytearray().join(messages)
    bounds = np.cumsum([0, *map(len, messages)])
    spans = np.column_stack([bounds[:-1], bounds[1:]])
    return np.frombuffer(data, np.uint8), spans, np.zeros(len(spans), np.uint8)


def _hash_names(data: U8, spans: I64, faults: U8) -> I64:
    """Return a hash table of the messages' feature names. It is enlarged until they fit."""
    table = np.zeros((256, 4), np.int64)
    # With empty `cells` and `sizes`, the kernel adds names to the table. It returns False if that is half full.
    empty = table[:0]
    while not find_features(data, spans, faults, table, empty, empty):
        table = np.zeros((4 * len(table), 4), np.int64)
    return table


def _read_column(data: U8, cells: I64, sizes: I64, faults: U8) -> Any:
    """Return a feature as scalars, or as lists if a record has several values. An empty list is null."""
    # ends[k, r] is the number of values of type kinds[k] in the records before record r.
    kinds = np.flatnonzero(sizes).tolist()
    ends = np.empty((len(kinds), len(faults) + 1), np.int64)
    parts = [
        _read_values(data, cells, faults, kind, sizes[kind], kind_ends)
        for kind, kind_ends in zip(kinds, ends, strict=True)
    ]

    values = parts[0] if parts else pa.nulls(0)
    if len(parts) > 1:  # the type differs between records, so restore the order of the records
        # Find the record of each value in the concatenated parts.
        records = np.tile(np.arange(len(faults)), len(kinds)).repeat(np.diff(ends).ravel())
        values = take_rows(pa.concat_arrays(unify_types(parts)), np.argsort(records, kind="stable"))

    offsets: Any = ends.sum(axis=0)  # Arrow accepts a NumPy array, but its stubs do not
    lengths = np.diff(offsets)
    if lengths.max(initial=0) > 1:
        return pa.ListArray.from_arrays(offsets, values, mask=pa.array(lengths == 0))
    # Each record has one value or none. The index -1 gives null.
    return values if lengths.all() else take_rows(values, np.where(lengths, offsets[:-1], -1))


def _read_values(data: U8, cells: I64, faults: U8, kind: int, size: int, ends: I64) -> Any:
    """Return all of a feature's values of one type as an Arrow array, and fill in `ends`."""
    # `words` receives the integers, or the strings' offsets. `raw` receives the bytes of floats and strings.
    words = np.empty(size + 1, np.int64)
    raw = np.empty(size, np.uint8)
    raw = raw[: read_values(data, cells, kind, faults, ends, words, raw)]
    count = ends[-1]
    if kind == INTS:
        return pa.array(words[1 : count + 1].copy())
    if kind == FLOATS:
        return pa.array(raw.view(np.float32))

    # Assemble a binary array from the buffers of the offsets and the bytes.
    validity, offsets = pa.array(words[: count + 1], pa.int32()).buffers()
    _, content = pa.array(raw).buffers()
    buffers: Any = [validity, offsets, content]
    binary = pa.Array.from_buffers(pa.binary(), count, buffers)
    with suppress(pa.ArrowInvalid):  # bytes that are not UTF-8 stay binary
        return binary.cast(pa.string())
    return binary
