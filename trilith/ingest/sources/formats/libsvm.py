"""A reader for libsvm lines, such as `1 qid:7 3:0.5`, and libffm lines, such as `1 0:3:0.5`."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.sources.file_access.files import DataFile
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.sources.text.last_line import LastLinePolicy
from trilith.ingest.sources.text.records import Framing, RecordScanner, RecordText, printable_text
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, RejectedRecord
from trilith.ps.stream import Span

_NUMBER = r"[-+]?(?:(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|nan|NaN)"
_START = rf"^(?:(?P<label>{_NUMBER})(?:\s+|$))?(?:qid:(?P<qid>[!-~]+)(?:\s+|$))?"
# A name alone defines its column, so that it has the same meaning in every file.
COLUMN = re.compile(r"f\d+|(?:field(\d+)_)?(ids|entries|log_entries)")
# Up to this many indices get a column each. If there are more, only the frequent quantities do.
_MOST_FLAGS, _MOST_QUANTITIES, _FREQUENT = 32, 300, 0.2
# A weight multiplies an embedding without being standardized, so larger weights are compressed.
_LARGEST_WEIGHT = 10


@dataclass(frozen=True)
class LibsvmReader(Reader):
    """A reader of the columns `select`, or of those that suit a file's first lines if that is None."""

    has_fields: bool
    select: Sequence[str] | None
    last_lines: LastLinePolicy

    def columns(self, file: DataFile) -> Sequence[str]:
        """Return the columns that suit the first lines, and the selected ones, which any line may have."""
        with RecordScanner(file, Framing()) as records:
            head = next(records.read(0, 1_000), None)
        names = self.choose_columns(self._parse("", head, ["line"]).columns[0]) if head else []
        return names and list(dict.fromkeys([*names, *filter(COLUMN.fullmatch, self.select or ())]))

    def choose_columns(self, lines: Any) -> list[str]:
        """Return the columns that suit a sample of the column `line`."""
        names = [name for name, column in _read_start(lines).items() if len(column.drop_null())]
        return names + _Entries(lines, has_fields=self.has_fields).choose_columns()

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        names = list(dict.fromkeys(self.columns(file) if self.select is None else self.select))
        with RecordScanner(file, Framing()) as records:
            for text in records.read(begin, DEFAULT_CHUNK_ROWS):
                chunk = self._parse(file.partition, text, names)
                if self.last_lines.is_complete_chunk(file, text, chunk):
                    yield chunk

    def _parse(self, partition: str, text: RecordText, names: list[str]) -> EventChunk:
        written = text.data.split(b"\n")[:-1]
        lines: Any = pa.array([line.partition(b"#")[0].strip() for line in written], pa.binary())
        key, form = (r"\d{1,9}:\d+", "field:index") if self.has_fields else (r"\d+", "index")
        grammar = rf"{_START}({key}:{_NUMBER}(\s+|$))*$"
        is_valid = np.asarray(pc.match_substring_regex(lines, grammar))
        is_comment = np.asarray(pc.binary_length(lines)) == 0
        reason = f"not a line of the form `label {form}:value ...`"
        rejected = text.rejected + [
            RejectedRecord(partition, int(text.offsets[row]), reason, printable_text(written[row]))
            for row in np.flatnonzero(~is_valid)
        ]
        rejected.sort(key=lambda record: record.offset)
        lines = lines.filter(is_row := is_valid & ~is_comment).cast(pa.string())
        columns = dict.fromkeys(names, pa.nulls(len(lines))) | _read_start(lines) | {"line": lines}
        if any(map(COLUMN.fullmatch, names)):
            columns |= _Entries(lines, has_fields=self.has_fields).read_columns(names)
        span = Span(partition, text.begin, text.end)
        batch = pa.record_batch(columns).select(names)
        return EventChunk(span, text.offsets[is_row], batch, rejected, int(is_comment.sum()))


def _read_start(lines: Any) -> dict[str, Any]:
    parts: Any = pc.extract_regex(lines, _START)
    label, qid = (pc.if_else(pc.equal(part, pa.scalar("")), None, part) for part in parts.flatten())
    return {"label": label.cast(pa.float64()), "qid": qid}


class _Entries:
    """The entries of valid, trimmed lines. Without `has_fields`, an entry's field is its position."""

    def __init__(self, lines: Any, *, has_fields: bool) -> None:
        self._size = len(lines)
        self._has_fields = has_fields
        tokens: Any = pc.ascii_split_whitespace(lines)
        parts: Any = pc.split_pattern(tokens.flatten(), ":")
        texts = parts.flatten()
        edges = parts.offsets.to_numpy()
        is_entry = (np.diff(edges) > 1) & ~np.asarray(pc.starts_with(tokens.flatten(), "qid"))
        ends = edges[1:][is_entry]
        self._rows = tokens.value_parent_indices().to_numpy()[is_entry]
        self._values = texts.take(ends - 1).cast(pa.float64()).to_numpy()
        self._indices = texts.take(ends - 2)
        self._keys = texts.take(ends - 3) if has_fields else self._indices
        positions = np.arange(len(ends)) - self._offsets(self._rows)[self._rows]
        self._fields = self._keys.cast(pa.int64()).to_numpy() if has_fields else positions

    def read_columns(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the columns of those distinct `names` that match COLUMN."""
        matches = list(filter(None, map(COLUMN.fullmatch, names)))
        keys = [match[0][1:] for match in matches if not match[2]]
        places = pc.index_in(self._keys, pa.array(keys, pa.string())).fill_null(len(keys))
        sums = np.zeros((len(keys) + 1, self._size))
        np.add.at(sums.ravel(), places.to_numpy() * self._size + self._rows, self._values)
        lists = {match[0]: self._read_list(*match.groups()) for match in matches if match[2]}
        return lists | {f"f{key}": sums[at] for at, key in enumerate(keys)}

    def choose_columns(self) -> list[str]:
        """Return the columns that cover all entries: numbers for quantities, and lists for the others."""
        encoded = self._indices.dictionary_encode()
        codes = encoded.indices.to_numpy()
        if self._has_fields:
            return [
                f"field{field}_{self._list_kind(mask)}" if np.ptp(codes[mask]) else f"f{field}"
                for field, mask in ((own, self._fields == own) for own in np.unique(self._fields))
            ]
        is_quantity = np.bincount(codes, ~np.isin(self._values, (0, 1))) > 0
        is_dense = is_quantity | ((~is_quantity).sum() <= _MOST_FLAGS)
        if is_quantity.sum() > _MOST_QUANTITIES:
            is_dense &= np.bincount(codes) >= _FREQUENT * self._size
        names = [f"f{key}" for key in sorted(encoded.dictionary.filter(is_dense).tolist(), key=int)]
        if not (is_sparse := ~is_dense[codes]).any():
            return names
        if self._list_kind(is_sparse) != "ids":
            return [*names, self._list_kind(slice(None))]
        # If each index keeps its position, the lines are categorical columns in one-hot encoding.
        positions = self._fields[np.unique(codes, return_index=True)[1]]
        if (positions[codes] == self._fields).all():
            names += [f"field{field}_ids" for field in np.unique(self._fields[is_sparse])]
        return [*names, "ids"]

    def _list_kind(self, selection: Any) -> str:
        if len(values := np.setdiff1d(self._values[selection], [0])) <= 1:
            return "ids"
        return "log_entries" if (np.abs(values) > _LARGEST_WEIGHT).any() else "entries"

    def _offsets(self, rows: Any) -> Any:
        return rows.searchsorted(np.arange(self._size + 1))

    def _read_list(self, field: str | None, kind: str) -> Any:
        at = np.flatnonzero(self._fields == int(field) if field else self._values)
        at = at[np.abs(self._values[at]) > 0]
        values = self._values[at]
        offsets = self._offsets(self._rows[at])
        if kind == "log_entries":
            values = np.sign(values) * np.log2(1 + np.abs(values))
        weights: Any = () if kind == "ids" else (":", pa.array(values).cast(pa.string()))
        texts = pc.binary_join_element_wise("f", self._indices.take(at), *weights, "")
        texts = pc.replace_substring_regex(texts, r":-?\d+$", r"\0.0")  # f1:2 looks like one ID
        if field and kind == "ids" and (np.diff(offsets) <= 1).all():
            return texts.take(pa.array(offsets[:-1], mask=np.diff(offsets) == 0))
        return pa.ListArray.from_arrays(offsets, texts)
