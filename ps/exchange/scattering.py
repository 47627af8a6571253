"""Write a batch's messages into one frame for each shard, and join the shards' responses.

One kernel call copies an array to all frames, so the work for each further shard is little more than its checksum.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.base.errors import CorruptMessageError
from trilith.base.jit.direct import bypass_dispatch
from trilith.ps.exchange.frames import (
    Kind,
    Message,
    dense_parts,
    join_small_parts,
    layout_of,
    seal,
)
from trilith.ps.exchange.kernels.copy import copy_byte_rows, copy_word_rows, find_owners
from trilith.ps.shard.buckets import even_shard_map

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import F32, I64, U8, U16
    from trilith.ps.exchange.frames import Array, Frame, Layout, Pieces, Section

_find_owners = bypass_dispatch(find_owners)
_copy_word_rows = bypass_dispatch(copy_word_rows)
_copy_byte_rows = bypass_dispatch(copy_byte_rows)
# The requests whose responses have a row for each requested ID.
_READS = (Kind.PULL, Kind.LOOP_READ)


class Request(NamedTuple):
    """A message for a whole model. Each shard gets the rows of its own feature IDs.

    dense: The dense variables of the shards that get any, by shard. They replace those of the message.
    versions: If given, each shard's value of the message's first number.
    is_for_all: Whether even a shard that owns none of the IDs must get the message.
    """

    message: Message
    dense: Mapping[int, Mapping[str, F32]]
    versions: Sequence[int]
    is_for_all: bool


class Scattering:
    """The rows of some requests, grouped by shard. Their arrays must not change until write_frames() has returned."""

    def __init__(self, requests: Sequence[Request], shards: int) -> None:
        self._requests = requests
        self._sections = [section for request in requests for section in request.message.sections]

        # The number of rows by section and shard, and the shard of each row of each section.
        self._counts: I64 = np.zeros((len(self._sections), shards), np.int64)
        self._owners: list[U16] = []
        shard_map = even_shard_map(shards)
        for (_, _, arrays), counts in zip(self._sections, self._counts, strict=True):
            fids = as_kernel_input(arrays["fids"])
            owners = np.empty(len(fids), np.uint16)
            _find_owners(fids, shard_map, owners, counts)
            self._owners.append(owners)

    def recipients(self) -> Sequence[int]:
        """Return the shards that must get a frame. There is at least one, because a pull's result needs the widths."""
        if any(request.is_for_all for request in self._requests):
            return range(self._counts.shape[1])
        return np.flatnonzero(self._counts.any(axis=0)).tolist() or [0]

    def write_frames(self, recipients: Sequence[int]) -> list[Pieces]:
        """Return the frame of each recipient. Large dense variables are not copied. Raises ShapeError."""
        layout = layout_of([request.message for request in self._requests])
        sizes = layout.rows_at + _row_bytes(layout, self._counts)
        ends = sizes.cumsum()
        begins = ends - sizes
        buffer = np.empty(ends[-1], np.uint8)

        head_words = np.arange(layout.rows_at // 8)
        buffer.view(np.int64)[begins[:, None] // 8 + head_words] = self._heads(layout)
        cursors = begins + layout.rows_at
        for (_, _, arrays), owners in zip(self._sections, self._owners, strict=True):
            for array in arrays.values():
                _copy_rows(buffer, cursors, as_kernel_input(array), owners, to_frames=True)

        data = buffer.data
        bounds = [0, *ends.tolist()]
        dense_owners = {shard for request in self._requests for shard in request.dense}
        frames = []
        for shard in recipients:
            pieces = [data[bounds[shard] : bounds[shard + 1]]]
            if shard in dense_owners:
                dense = [request.dense.get(shard, {}) for request in self._requests]
                pieces = join_small_parts(pieces + dense_parts(dense))
            frames.append(seal(pieces))
        return frames

    def _heads(self, layout: Layout) -> I64:
        """Return the words before the rows of each shard's frame, as int64[shards, words]."""
        numbers = [number for request in self._requests for number in request.message.numbers]
        common = layout.prefix + layout.pack_numbers(numbers + [0] * len(self._sections))
        heads = np.empty((self._counts.shape[1], layout.rows_at // 8), np.int64)
        heads[:] = np.frombuffer(common, np.int64)

        own_numbers = heads[:, len(layout.prefix) // 8 :]
        own_numbers[:, layout.first_count :] = self._counts.T
        for request, message in zip(self._requests, layout.messages, strict=True):
            if request.versions:
                own_numbers[:, message.numbers.start] = request.versions
        return heads

    def join_responses(self, recipients: Sequence[int], frames: Sequence[Frame]) -> list[Message]:
        """Return one response for each request, from the frames of all recipients. Raises CorruptMessageError.

        A response has the rows in the order of the request, and the numbers of one shard after the other.
        """
        layout = frames[0].layout
        pulled = self._pulled_sections(layout)
        counts = self._counts[pulled]
        # The kernels check no bounds, so the loop below verifies that each frame has these rows.
        expected_counts = counts.T.tolist()
        sizes = _row_bytes(layout, counts)
        ends = (layout.rows_at + sizes).tolist()

        rows = []
        dense: list[dict[str, F32]] = [{} for _ in layout.messages]
        for shard, frame in zip(recipients, frames, strict=True):
            end = ends[shard]
            has_counts = list(frame.numbers[layout.first_count :]) == expected_counts[shard]
            if not has_counts or frame.layout.prefix != layout.prefix or end > len(frame.data):
                raise CorruptMessageError(f"the response of shard {shard} does not fit the request")
            rows.append(frame.data[layout.rows_at : end])
            if end < len(frame.data):
                frame.read_dense(end, dense)

        sections = iter(self._gather_rows(layout, pulled, rows, recipients, sizes))
        return [
            Message(
                message.kind,
                [number for frame in frames for number in frame.numbers[message.numbers]],
                message.labels,
                [next(sections) for _ in message.sections],
                variables,
            )
            for message, variables in zip(layout.messages, dense, strict=True)
        ]

    def _pulled_sections(self, layout: Layout) -> list[int]:
        """Return the index of the requested section that each section of a response belongs to."""
        kinds = [
            request.message.kind for request in self._requests for _ in request.message.sections
        ]
        pulled = [index for index, kind in enumerate(kinds) if kind in _READS]
        if [self._sections[index][0] for index in pulled] != [part.key for part in layout.sections]:
            raise CorruptMessageError("a response has other tables than its request")
        return pulled

    def _gather_rows(
        self,
        layout: Layout,
        pulled: Sequence[int],
        rows: Sequence[memoryview],
        recipients: Sequence[int],
        sizes: I64,
    ) -> list[Section]:
        """Return the pulled sections, given the bytes of the recipients' rows. `sizes` has their size on every shard."""
        if len(recipients) < len(sizes) and sizes.sum() != sum(map(len, rows)):
            raise CorruptMessageError("a pull lacks the responses of some shards")
        buffer = np.frombuffer(bytearray().join(rows), np.uint8)
        cursors = sizes.cumsum() - sizes

        sections: list[Section] = []
        for (key, width, array_layouts), index in zip(layout.sections, pulled, strict=True):
            owners = self._owners[index]
            arrays = {}
            for name, dtype, row_shape, _ in array_layouts:
                arrays[name] = np.empty((len(owners), *row_shape), dtype)
                _copy_rows(buffer, cursors, arrays[name], owners, to_frames=False)
            sections.append((key, width, arrays))
        return sections


def _row_bytes(layout: Layout, counts: I64) -> I64:
    """Return the bytes of the padded arrays in each shard's frame, given the rows by section and shard."""
    sections = []
    row_bytes = []
    for index, section in enumerate(layout.sections):
        sections += [index] * len(section.arrays)
        row_bytes += [array.row_bytes for array in section.arrays]
    sizes = counts[sections] * np.array(row_bytes, np.int64)[:, None]
    padded: I64 = ((sizes + 7) & -8).sum(axis=0)
    return padded


def _copy_rows(buffer: U8, cursors: I64, array: Array, owners: U16, *, to_frames: bool) -> None:
    """Copy a contiguous array to or from the frames in `buffer`, and advance the cursors."""
    if not array.size:
        return
    if array.itemsize == 1:
        _copy_byte_rows(buffer, cursors, array, owners, to_frames)
        return
    words: Any = array.reshape(-1).view(np.float32)
    width = len(words) // len(array)
    _copy_word_rows(buffer.view(np.float32), cursors, words, width, owners, to_frames)


def warm_up_scattering() -> None:
    """Compile or load the kernels."""
    arrays: dict[str, Array] = {"fids": np.zeros(1, np.uint64), "row_kinds": np.zeros(1, np.uint8)}
    request = Request(Message(Kind.PULL, (0,), (), [("", 0, arrays)]), {}, (), is_for_all=True)
    Scattering([request], shards=1).write_frames([0])
