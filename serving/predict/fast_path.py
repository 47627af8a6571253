"""The fast path for requests, which computes feature IDs and dense inputs from raw bytes with kernels.

A request that it cannot parse, or that is invalid, falls back to the general path (serving.predict.query,
model.features), which is the reference and reports errors. Both give the same features.

Parsing takes two kernel calls. The first finds the request's *outline*: its scalar fields and the byte ranges of the
others, at the indices that `wire` names. The second turns each feature value into a *cell* (serving.predict.cells).
"""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING

import numpy as np
from google.protobuf.message import DecodeError
from xxhash import xxh3_64_intdigest

from trilith.base.jit.decorators import BRIEF
from trilith.base.rpc.undecodable import parse_message
from trilith.model.columns.time_units import is_wrong_unit
from trilith.model.kernels.xxh3 import LONGEST
from trilith.serving import predict_pb2 as pb
from trilith.serving.kernels import wire
from trilith.serving.predict.cell_features import CellFeatures, RequestFeatures
from trilith.serving.predict.cells import WireRequest
from trilith.serving.predict.inputs import InputField, input_fields
from trilith.serving.predict.warm_up import typical_numbers
from trilith.serving.requests import packed_request

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.base.arrays import I32
    from trilith.model.features import FeatureSpec


class FastPathReader:
    """The thread-safe fast-path request parser for one feature specification."""

    def __init__(self, spec: FeatureSpec, max_candidates: int, max_ids: int | None) -> None:
        """Create a parser. Requests above max_candidates or max_ids are left to the general path."""
        self._spec = spec
        self._features = CellFeatures(spec, max_ids)
        self._max_candidates = max_candidates
        if max_ids is not None:
            # Each candidate counts as one ID for each field.
            self._max_candidates = min(max_candidates, max_ids // max(1, len(spec.layout.fields)))
        self.accept_columns((), spec.removed_inputs)

    @staticmethod
    def can_read(spec: FeatureSpec) -> bool:
        """Return whether the fast path applies, which it does unless the job has computed columns."""
        return not spec.computed

    def accept_columns(self, others: Iterable[InputField], removed: Iterable[str] = ()) -> None:
        """Parse the inputs of the server's other models too, because impressions must include them.

        removed: Further columns to accept and ignore, so that clients which still send them keep the fast path.
        """
        fields = input_fields(self._spec)
        counted = {*self._spec.counted_feature_names}
        fields |= {f.name: f for f in others if f.name not in fields and f.name not in counted}

        # The removed columns come last, and take any value.
        ignored = tuple(sorted(name for name in removed if name not in fields))
        takes_lists = [*(field.multi_valued for field in fields.values()), *(True for _ in ignored)]

        names = [name.encode() for name in (*fields, *ignored)]
        # wire.read_cells() takes the concatenated names, their offsets, their hash table, and which columns take
        # lists.
        arrays = (
            np.frombuffer(b"".join(names) or b"\0", np.uint8).copy(),
            np.cumsum([0, *map(len, names)]).astype(np.int32),
            _build_name_index(names),
            np.array(takes_lists, np.bool_),
        )
        # This is one attribute, because requests read it meanwhile.
        self._columns = tuple(fields), ignored, arrays

    def decode(self, body: bytes) -> WireRequest | pb.PredictRequest:
        """Parse a request on the fast path if possible, or else with protobuf. Raises protobuf's DecodeError."""
        return self._parse_body(body) or parse_message(pb.PredictRequest, body)

    def warm_up_requests(self) -> list[bytes]:
        """Return warm-up requests that together exercise every kernel of the fast path. Only the last is large."""
        vectors = {name for f in self._spec.dense if f.is_vector for name in f.columns}
        columns = [name for name in self._spec.columns if name not in vectors]

        # A kernel takes another path for more than BRIEF values, so the large request must exceed that for each kind
        # of input: IDs, scaled numbers, statistics and pair counts. More candidates would only enlarge a wide model's
        # buffers.
        layout = self._spec.layout
        id_count = sum(
            f.reads == "id" and f.name not in self._spec.held for f in self._spec.features
        )
        # These count the values per candidate of each kind. The narrowest kind needs the most candidates.
        widths = max(id_count, 1), len(layout.normalised), layout.counted, layout.paired
        narrowest = min(width for width in widths if width)
        large_size = max(1, min(BRIEF // narrowest + 1, self._max_candidates))

        return [
            self._synthetic_request(shared=[], varying=columns, size=2),
            self._synthetic_request(shared=columns[1:], varying=columns[:1], size=1),
            self._synthetic_request(shared=[], varying=columns, size=large_size),
        ]

    def _synthetic_request(self, shared: Sequence[str], varying: Sequence[str], size: int) -> bytes:
        numbers = typical_numbers(self._spec)
        context = {name: numbers.get(name, 1) for name in shared}
        candidates = {
            name: [numbers.get(name, 1 + index) for index in range(size)] for name in varying
        }
        return packed_request(context, candidates).SerializeToString()

    def extract_features(self, request: WireRequest, event_ts_us: int) -> RequestFeatures | None:
        """Return the request's features at an event time, or None if it needs the general path."""
        if request.event_ts_us is not None and is_wrong_unit(request.event_ts_us):
            return None  # serving.predict.query reports it
        return self._features.extract(request, event_ts_us)

    def _parse_body(self, body: bytes) -> WireRequest | None:
        """Parse a request into cells, or return None if it is invalid or unusual."""
        data = np.frombuffer(body, np.uint8)
        outline = np.empty(wire.OUTLINE, np.int64)
        if not wire.read_outline(data, outline):
            return None
        # A string or a message has two consecutive entries: its start and its end in the body.
        header: list[int] = outline.tolist()  # Python integers are faster to read
        size = header[wire.SIZE]
        if size > self._max_candidates or header[wire.TIME] < 0:
            return None

        columns, ignored, arrays = self._columns
        column_count = len(columns) + len(ignored)
        # Each column needs at most a cell per candidate, and each element of a list takes at least a byte of the
        # body.
        capacity = column_count * size + len(body)
        if capacity >= 1 << 31:  # a list's range of cells must fit in a word
            return None
        kinds = np.empty(capacity, np.uint8)
        words = np.empty(capacity, np.int64)
        firsts = np.zeros(column_count, np.int64)
        varies = np.zeros(column_count, np.bool_)
        used, context_bytes = wire.read_cells(data, outline, *arrays, kinds, words, firsts, varies)
        if used < 0:  # the kernel cannot parse the features
            return None

        removed: Sequence[str] = ()
        if ignored:
            # A column is in the request if its first cell is not 0.
            removed = list(compress(ignored, firsts[len(columns) :].tolist()))
            firsts = firsts[: len(columns)]
            varies = varies[: len(columns)]

        explore = None
        if begin := header[wire.EXPLORE]:
            try:
                explore = pb.Explore.FromString(body[begin : header[wire.EXPLORE + 1]])
            except DecodeError:
                return None

        return WireRequest(
            body,
            size,
            body[header[wire.MODEL] : header[wire.MODEL + 1]].decode(),
            body[header[wire.REQUEST_ID] : header[wire.REQUEST_ID + 1]].decode(),
            header[wire.TIME] if header[wire.HAS_TIME] else None,
            header[wire.PLACES],
            header[wire.WILL_REPORT] != 0,
            header[wire.DRY_RUN] != 0,
            explore,
            columns,
            data,
            kinds[:used],
            words[:used],
            firsts,
            varies,
            int(context_bytes),
            removed,
        )


def _build_name_index(names: Sequence[bytes]) -> I32:
    """Return a hash table from names to their indices, with linear probing. An empty slot holds -1."""
    slots = np.full(4 << len(names).bit_length(), -1, np.int32)  # at most a quarter full
    for column, name in enumerate(names):
        # The kernel hashes at most LONGEST bytes of a name.
        slot = xxh3_64_intdigest(name[:LONGEST]) % len(slots)
        while slots[slot] >= 0:
            slot = (slot + 1) % len(slots)
        slots[slot] = column
    return slots
