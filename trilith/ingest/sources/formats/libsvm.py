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
# A name alone defines its column, so that it has the same meaning in every file:
# - f3 is the value of index 3, or of field 3 in libffm.
# - ids lists a line's indices, entries adds their values as weights, and log_entries compresses those.
# - The prefix field2_ limits such a list to one field.
COLUMN = re.compile(r"f\d+|(?:field(?P<field>\d+)_)?(?P<list_kind>ids|entries|log_entries)")
# Flags are indices whose values are all 0 or 1, and quantities are the other indices. Each gets a column of its
# own, up to these numbers. With more quantities, an index must occur in the share _FREQUENT of the lines.
_MOST_FLAGS = 32
_MOST_QUANTITIES = 300
_FREQUENT = 0.2
_SAMPLED_LINES = 1_000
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
            head = next(records.read(0, _SAMPLED_LINES), None)
        if not head:
            return []

        names = self.choose_columns(self._parse("", head, ["line"]).columns[0])
        if not names:
            return []
        selected = filter(COLUMN.fullmatch, self.select or ())
        return list(dict.fromkeys([*names, *selected]))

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
        raw_lines = text.data.split(b"\n")[:-1]
        lines: Any = pa.array([line.partition(b"#")[0].strip() for line in raw_lines], pa.binary())
        key_pattern, key_form = (
            (r"\d{1,9}:\d+", "field:index") if self.has_fields else (r"\d+", "index")
        )
        grammar = rf"{_START}({key_pattern}:{_NUMBER}(\s+|$))*$"
        is_valid = np.asarray(pc.match_substring_regex(lines, grammar))
        is_comment = np.asarray(pc.binary_length(lines)) == 0

        reason = f"not a line of the form `label {key_form}:value ...`"
        rejected = text.rejected + [
            RejectedRecord(
                partition, int(text.offsets[row]), reason, printable_text(raw_lines[row])
            )
            for row in np.flatnonzero(~is_valid)
        ]
        rejected.sort(key=lambda record: record.offset)

        is_row = is_valid & ~is_comment
        lines = lines.filter(is_row).cast(pa.string())
        columns = dict.fromkeys(names, pa.nulls(len(lines))) | _read_start(lines) | {"line": lines}
        if any(map(COLUMN.fullmatch, names)):
            columns |= _Entries(lines, has_fields=self.has_fields).read_columns(names)

        span = Span(partition, text.begin, text.end)
        batch = pa.record_batch(columns).select(names)
        return EventChunk(span, text.offsets[is_row], batch, rejected, int(is_comment.sum()))


def _read_start(lines: Any) -> dict[str, Any]:
    """Return the label and the query ID at the start of each line, or nulls."""
    parts: Any = pc.extract_regex(lines, _START)
    label, qid = (pc.if_else(pc.equal(part, pa.scalar("")), None, part) for part in parts.flatten())
    return {"label": label.cast(pa.float64()), "qid": qid}


def _list_kind(values: Any) -> str:
    """Return the kind of list for entries with these values. They need no weights if all nonzero values are equal."""
    nonzero = np.setdiff1d(values, [0])
    if len(nonzero) <= 1:
        return "ids"
    return "log_entries" if (np.abs(nonzero) > _LARGEST_WEIGHT).any() else "entries"


class _Entries:
    """The entries of valid, trimmed lines. Without `has_fields`, an entry's field is its position."""

    def __init__(self, lines: Any, *, has_fields: bool) -> None:
        self._size = len(lines)
        self._has_fields = has_fields

        # Split all tokens at colons. Counted from its end, an entry has its value, its index and its field. For the
        # line "1 3:0.5 7:1", `texts` is [1, 3, 0.5, 7, 1], `edges` is [0, 1, 3, 5], and `ends` is [3, 5].
        tokens: Any = pc.ascii_split_whitespace(lines)
        parts: Any = pc.split_pattern(tokens.flatten(), ":")
        texts = parts.flatten()
        edges = parts.offsets.to_numpy()
        is_entry = (np.diff(edges) > 1) & ~np.asarray(pc.starts_with(tokens.flatten(), "qid"))
        ends = edges[1:][is_entry]  # the index in `texts` after each entry's last part

        # These arrays have one element per entry. `_rows` is the entry's line, and `_keys` is the N of its column
        # fN.
        self._rows = tokens.value_parent_indices().to_numpy()[is_entry]
        self._values = texts.take(ends - 1).cast(pa.float64()).to_numpy()
        self._indices = texts.take(ends - 2)
        first_of_line = self._offsets(self._rows)[self._rows]
        self._positions = np.arange(len(ends)) - first_of_line  # within the line, from 0
        if has_fields:
            fields = texts.take(ends - 3).cast(pa.int64())
            self._fields = fields.to_numpy()
            self._keys = fields.cast(pa.string())  # without leading zeros
        else:
            self._fields = self._positions
            self._keys = self._indices

    def read_columns(self, names: Sequence[str]) -> dict[str, Any]:
        """Return the columns of those distinct `names` that match COLUMN."""
        matches = list(filter(None, map(COLUMN.fullmatch, names)))
        columns = {
            match[0]: self._read_list(match["field"], match["list_kind"])
            for match in matches
            if match["list_kind"]
        }

        # Add each value to sums[key, line]. The last row collects the keys that were not selected.
        key_of = {match[0]: self._key(match[0]) for match in matches if not match["list_kind"]}
        keys = list(dict.fromkeys(key_of.values()))
        key_rows = pc.index_in(self._keys, pa.array(keys, pa.string())).fill_null(len(keys))
        sums = np.zeros((len(keys) + 1, self._size))
        np.add.at(sums.ravel(), key_rows.to_numpy() * self._size + self._rows, self._values)
        sums_of = dict(zip(keys, sums[:-1], strict=True))
        return columns | {name: sums_of[key] for name, key in key_of.items()}

    def _key(self, name: str) -> str:
        """Return the N of the column fN, as it is spelled in `_keys`."""
        digits = name.removeprefix("f")
        return str(int(digits)) if self._has_fields else digits

    def choose_columns(self) -> list[str]:
        """Return the columns that cover all entries: numbers for quantities, and lists for the others.

        In libffm, each field gets one column. These examples are for libsvm, where A and B stand for many indices:

            1:0.5 2:7            f1, f2                        every index is dense
            A:0.5 B:2            entries                       too many rare quantities, so the list has weights
            1:0.5 A:1            f1, ids                       the sparse entries need no weights
            A:1 B:1 (one-hot)    field0_ids, field1_ids, ids   each index also keeps its position
        """
        encoded = self._indices.dictionary_encode()
        codes = encoded.indices.to_numpy()  # for each entry, the number of its distinct index
        if self._has_fields:
            return [self._field_column(field, codes) for field in np.unique(self._fields)]

        is_dense_index = self._find_dense_indices(codes)
        dense_indices = encoded.dictionary.filter(is_dense_index).tolist()
        names = [f"f{index}" for index in sorted(dense_indices, key=int)]

        is_sparse_entry = ~is_dense_index[codes]
        if not is_sparse_entry.any():
            return names

        needs_weights = _list_kind(self._values[is_sparse_entry]) != "ids"
        if needs_weights:
            # A list includes the dense entries too, so all values decide whether its weights are compressed.
            return [*names, _list_kind(self._values)]
        if self._is_one_hot(codes):
            positions = np.unique(self._positions[is_sparse_entry])
            names += [f"field{position}_ids" for position in positions]
        return [*names, "ids"]

    def _find_dense_indices(self, codes: Any) -> Any:
        """Return a mask of the distinct indices that get their own columns. `codes` numbers each entry's index."""
        is_quantity = np.bincount(codes, weights=~np.isin(self._values, (0, 1))) > 0
        are_flags_few = (~is_quantity).sum() <= _MOST_FLAGS
        is_dense = is_quantity | are_flags_few
        if is_quantity.sum() > _MOST_QUANTITIES:
            is_dense &= np.bincount(codes) >= _FREQUENT * self._size
        return is_dense

    def _is_one_hot(self, codes: Any) -> bool:
        """Return whether each index keeps its position in the line, as in one-hot encoded categorical columns."""
        _, first_entries = np.unique(codes, return_index=True)
        first_positions = self._positions[first_entries]
        return bool((first_positions[codes] == self._positions).all())

    def _field_column(self, field: int, codes: Any) -> str:
        """Return a libffm field's column: a number if it always has the same index, or else a list."""
        is_in_field = self._fields == field
        has_one_index = np.ptp(codes[is_in_field]) == 0
        if has_one_index:
            return f"f{field}"
        return f"field{field}_{_list_kind(self._values[is_in_field])}"

    def _offsets(self, rows: Any) -> Any:
        """Convert the ascending line numbers of entries to the offsets of a list column."""
        return rows.searchsorted(np.arange(self._size + 1))

    def _read_list(self, field: str | None, kind: str) -> Any:
        """Return a column of lists such as ["f3", "f7"], or ["f3:0.5", "f7:1.0"] unless `kind` is "ids".

        field: The number of the only field to include, or None for all.
        """
        entries = (
            np.flatnonzero(self._fields == int(field)) if field else np.arange(len(self._values))
        )
        entries = entries[np.abs(self._values[entries]) > 0]  # neither 0 nor NaN
        values = self._values[entries]
        offsets = self._offsets(self._rows[entries])

        if kind == "log_entries":
            values = np.sign(values) * np.log2(1 + np.abs(values))
        weights: Any = () if kind == "ids" else (":", pa.array(values).cast(pa.string()))
        texts = pc.binary_join_element_wise("f", self._indices.take(entries), *weights, "")
        # Write f1:2.0, because f1:2 looks like one ID.
        texts = pc.replace_substring_regex(texts, r":-?\d+$", r"\0.0")

        # A field with at most one ID in each line is a plain categorical column.
        if field and kind == "ids" and (np.diff(offsets) <= 1).all():
            return texts.take(pa.array(offsets[:-1], mask=np.diff(offsets) == 0))
        return pa.ListArray.from_arrays(offsets, texts)
