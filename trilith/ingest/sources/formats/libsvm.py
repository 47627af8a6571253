"""A reader for libsvm lines, such as `1 qid:7 3:0.5`, and libffm lines, such as `1 0:3:0.5`."""

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.reader import Reader
from trilith.ingest.sources.formats.sparse.column_choice import choose_entry_columns
from trilith.ingest.sources.formats.sparse.column_names import WEIGHT, parse_columns
from trilith.ingest.sources.formats.sparse.companions import (
    Companion,
    find_companions,
    read_companions,
)
from trilith.ingest.sources.formats.sparse.entries import Entries
from trilith.ingest.sources.text.records import Framing, RecordScanner, RecordText, printable_text
from trilith.ingest.stream.events import (
    DEFAULT_CHUNK_ROWS,
    UNUSED_ENTRIES,
    EventChunk,
    RejectedRecord,
)
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from trilith.base.arrays import I64, Bool
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.formats.sparse.unused import EntryUsage
    from trilith.ingest.sources.text.last_line import LastLinePolicy

# The column with the text of each valid line, which may begin with LABEL:WEIGHT.
LINE = "line"

_NUMBER = r"[-+]?(?:(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|nan|NaN)"
_LABEL = rf"^(?:(?P<label>{_NUMBER})(?:\s+|$))?"
_WEIGHTED_LABEL = rf"^(?:(?P<label>{_NUMBER})(?::(?P<weight>{_NUMBER}))?(?:\s+|$))?"
_QID = r"(?:qid:(?P<qid>[!-~]+)(?:\s+|$))?"
_COMMENT = re.compile(rb"(?m)^[^\S\n]*(?:#.*)?\n")
# These are the spaces that the grammar accepts. Arrow's `\s`, unlike Python's, does not match a vertical tab.
_SPACE = re.compile(rb"[ \t\f\r]")
_SAMPLED_LINES = 1_000
# Fewer lines that begin with a pair of numbers have more likely lost their label than gained a weight.
_WEIGHTED_SHARE = 0.01
# Labels are classes or grades up to this number. More integers that all have the weight 1 are one-hot indices.
_MOST_CLASSES = 32


class _Lines(NamedTuple):
    """The valid lines of a RecordText.

    is_row, is_comment: Masks over all lines of the text. rejected: The invalid records.
    """

    texts: Any
    is_row: Bool
    is_comment: Bool
    rejected: list[RejectedRecord]


class _LineStarts(NamedTuple):
    """Whether any line so far has begun with a plain label, and whether any has begun with a pair of numbers."""

    has_labels: bool = False
    has_pairs: bool = False

    def with_lines(self, lines: Any) -> _LineStarts:
        def any_begins_with(start: str) -> bool:
            return bool(np.any(pc.match_substring_regex(lines, rf"^{start}(?:\s|$)")))

        return _LineStarts(
            self.has_labels or any_begins_with(_NUMBER),
            self.has_pairs or any_begins_with(f"{_NUMBER}:{_NUMBER}"),
        )


@dataclass(frozen=True)
class LibsvmReader(Reader):
    """A reader of the columns `select`, or of those that suit a file's first lines if that is None.

    used: All columns of the job. If `weight` is among them or in `select`, a line's first token is its label.
    usage: If set, it counts the entries that the job does not use, in the further column UNUSED_ENTRIES.
    is_scoring: Whether lines may lack their labels, unless `label` is selected.
    """

    has_fields: bool
    select: Sequence[str] | None
    last_lines: LastLinePolicy
    used: Collection[str] = ()
    usage: EntryUsage | None = None
    is_scoring: bool = False

    def columns(self, file: DataFile) -> Sequence[str]:
        """Return the columns that suit the first lines, and the selected ones, which any line may have."""
        with RecordScanner(file, Framing()) as records:
            head = next(records.read(0, _SAMPLED_LINES), None)
        if not head:
            return []
        lines = self._split_lines("", head, has_weights=True).texts
        if not len(lines):
            return []

        names = [*self.choose_columns(lines, file), *parse_columns(self.select or ())]
        if self._reads_weights:
            names.append(WEIGHT)
        return list(dict.fromkeys(names))

    def choose_columns(self, lines: Any, file: DataFile) -> list[str]:
        """Return the columns that suit a sample of the column LINE, and those of a file's companions."""
        has_weights = self._reads_weights or self._have_weights(lines)
        is_valid = pc.match_substring_regex(lines, self._grammar(has_weights=has_weights))
        parts = _split_parts(lines.filter(is_valid), has_weights=has_weights)
        entries = Entries(parts.pop("entries"), has_fields=self.has_fields)

        names = [name for name, column in parts.items() if column.null_count < len(column)]
        return list(dict.fromkeys([*names, *find_companions(file), *choose_entry_columns(entries)]))

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        names = list(dict.fromkeys(self.columns(file) if self.select is None else self.select))
        has_weights = self._reads_weights or WEIGHT in names or LINE in names

        # A companion file does not count comments, so its line numbers lag the offsets.
        companions = read_companions(file, names)
        comments = _count_comments(file, begin) if companions and begin else 0
        end = begin
        is_complete = True

        # LABEL:WEIGHT and an entry look alike only in libsvm. Training quarantines a line without a label, but scoring
        # would not notice a misread one.
        may_confuse_starts = self.is_scoring and not self.has_fields and "label" not in names
        starts = _LineStarts()

        with RecordScanner(file, Framing()) as records:
            for text in records.read(begin, DEFAULT_CHUNK_ROWS):
                lines = self._split_lines(file.partition, text, has_weights=has_weights)
                chunk = self._build_chunk(file, text, lines, names, has_weights=has_weights)
                is_complete = self.last_lines.is_complete_chunk(file, text, chunk)
                if not is_complete:
                    continue
                if may_confuse_starts:
                    starts = starts.with_lines(lines.texts)
                    self._check_line_starts(file, text.begin, lines.texts, starts)

                line_numbers = text.offsets - comments - lines.is_comment.cumsum()
                comments += chunk.skipped
                end = text.end
                for companion in companions:
                    companion.check_line_count(end - comments, text.begin, has_ended=False)
                    chunk = _with_companion(chunk, companion, line_numbers[lines.is_row])
                yield chunk

        for companion in companions:
            companion.check_line_count(end - comments, end, has_ended=is_complete)

    @property
    def _reads_weights(self) -> bool:
        return WEIGHT in self.used or WEIGHT in (self.select or ())

    def _have_weights(self, lines: Any) -> bool:
        """Return whether sampled lines begin with LABEL:WEIGHT. In libsvm, an unlabeled line's first entry looks alike."""
        parts = _split_parts(lines, has_weights=True)
        labels = parts["label"].to_numpy(zero_copy_only=False)
        weights = parts[WEIGHT].to_numpy(zero_copy_only=False)
        is_pair = ~np.isnan(weights)
        if self.has_fields or not is_pair.any():
            return bool(is_pair.any())
        if is_pair.mean() <= _WEIGHTED_SHARE:
            return False

        # If other lines show the classes, the pairs must begin with those.
        plain_labels = np.unique(labels[~is_pair & ~np.isnan(labels)])
        if 1 < len(plain_labels) <= _MOST_CLASSES:
            return bool(np.isin(labels[is_pair], plain_labels).all())

        distinct = len(np.unique(labels[~np.isnan(labels)]))
        are_one_hot = distinct > _MOST_CLASSES and (weights[is_pair] == 1).all()
        look_like_indices = distinct == 1 or are_one_hot
        return not (look_like_indices and self._are_valid_without_weights(lines))

    def _check_line_starts(
        self, file: DataFile, offset: int, lines: Any, starts: _LineStarts
    ) -> None:
        """Raise SourceError if LABEL:WEIGHT and a line's first entry may be confused in the lines from `offset` on."""
        if not starts.has_pairs:
            return

        is_first = offset == 0
        if self._reads_weights:
            if starts.has_labels or not is_first or self._prove_weights(lines):
                return
            problem = (
                f"the job has weights, and the first pair in the lines of {file} may be LABEL:WEIGHT or an entry; "
                "if the lines have no label, begin each with 0. Otherwise remove their weights, or give --keep label"
            )
        elif starts.has_labels:
            problem = (
                f"some lines of {file} begin with a label, and others with a pair that may be LABEL:WEIGHT or an "
                "entry; if those lines have no label, begin each with 0. Otherwise remove the weights from the file"
            )
        elif is_first and self._prove_weights(lines):
            problem = (
                f"lines of {file} seem to begin with LABEL:WEIGHT, but the job has no weights and reads that pair "
                "as an entry; remove the weights from the file"
            )
        else:
            return
        raise SourceError(file.partition, offset, problem)

    def _prove_weights(self, lines: Any) -> bool:
        """Return whether some lines begin with a pair of numbers that is out of place as an entry."""
        if not self._are_valid_without_weights(lines):
            return True

        # Most writers sort a line's indices. In such a file, only a label can break the order.
        entries = Entries(_split_parts(lines, has_weights=False)["entries"], has_fields=False)
        is_first = np.diff(entries.rows, prepend=-1) > 0
        is_out_of_order = ~is_first[1:] & (np.diff(entries.keys) <= 0)
        return bool(is_out_of_order.any() and is_first[:-1][is_out_of_order].all())

    def _are_valid_without_weights(self, lines: Any) -> bool:
        """Return whether all lines stay valid if a leading pair of numbers is read as an entry."""
        return bool(np.all(pc.match_substring_regex(lines, self._grammar(has_weights=False))))

    def _grammar(self, *, has_weights: bool) -> str:
        key = r"\d{1,9}:\d+" if self.has_fields else r"\d+"
        return rf"{_WEIGHTED_LABEL if has_weights else _LABEL}{_QID}({key}:{_NUMBER}(\s+|$))*$"

    def _split_lines(self, partition: str, text: RecordText, *, has_weights: bool) -> _Lines:
        raw_lines = text.data.split(b"\n")[:-1]
        lines: Any = pa.array([line.partition(b"#")[0].strip() for line in raw_lines], pa.binary())
        grammar = self._grammar(has_weights=has_weights)
        is_valid = np.asarray(pc.match_substring_regex(lines, grammar))
        is_comment = np.asarray(pc.binary_length(lines)) == 0

        invalid_rows = np.flatnonzero(~is_valid)
        weighted_grammar = self._grammar(has_weights=True)
        invalid_lines = lines.take(invalid_rows)
        are_weighted = pc.match_substring_regex(invalid_lines, weighted_grammar).tolist()
        invalid_parts = _first_invalid_parts(invalid_lines, grammar)

        key_form = "field:index" if self.has_fields else "index"
        rejected = list(text.rejected)
        for row, is_weighted, part in zip(invalid_rows, are_weighted, invalid_parts, strict=True):
            reason = f"not a line of the form `label {key_form}:value ...`"
            if is_weighted:
                reason = "the label has a weight; add `weight: {column: weight}` to the job"
            record = printable_text(raw_lines[row])
            rejected.append(RejectedRecord(partition, int(text.offsets[row]), reason, record, part))
        rejected.sort(key=lambda record: record.offset)

        is_row = is_valid & ~is_comment
        return _Lines(lines.filter(is_row).cast(pa.string()), is_row, is_comment, rejected)

    def _build_chunk(
        self,
        file: DataFile,
        text: RecordText,
        lines: _Lines,
        names: list[str],
        *,
        has_weights: bool,
    ) -> EventChunk:
        parts = _split_parts(lines.texts, has_weights=has_weights)
        entry_texts = parts.pop("entries")
        columns = dict.fromkeys(names, pa.nulls(len(lines.texts))) | parts | {LINE: lines.texts}
        if has_weights:
            columns[WEIGHT] = parts[WEIGHT].fill_null(1)

        entry_columns = parse_columns(names)
        if entry_columns or self.usage is not None:
            entries = Entries(entry_texts, has_fields=self.has_fields)
            columns |= entries.read_columns(entry_columns)
            if self.usage is not None:
                columns[UNUSED_ENTRIES] = self.usage.count_unused(file, entries)
                names = [*names, UNUSED_ENTRIES]

        span = Span(file.partition, text.begin, text.end)
        batch = pa.record_batch(columns).select(names)
        comments = int(lines.is_comment.sum())
        return EventChunk(span, text.offsets[lines.is_row], batch, lines.rejected, comments)


def _first_invalid_parts(lines: Any, grammar: str) -> list[str]:
    """Return the first malformed label or entry of each line, which users could not find in a long line."""
    valid_start = grammar.removesuffix("$")
    remainders: Any = pc.replace_substring_regex(lines, valid_start, "", max_replacements=1)
    return [printable_text(_SPACE.split(rest, maxsplit=1)[0]) for rest in remainders.tolist()]


def _split_parts(lines: Any, *, has_weights: bool) -> dict[str, Any]:
    """Return each line's `label`, `qid` and perhaps `weight`, which may be null, and the text of its `entries`."""
    start = (_WEIGHTED_LABEL if has_weights else _LABEL) + _QID
    matches: Any = pc.extract_regex(lines, start)

    parts: dict[str, Any] = {}
    for field, texts in zip(matches.type, matches.flatten(), strict=True):
        present: Any = pc.if_else(pc.equal(texts, pa.scalar("")), None, texts)
        parts[field.name] = present if field.name == "qid" else present.cast(pa.float64())
    parts["entries"] = pc.replace_substring_regex(lines, start, "")
    return parts


def _count_comments(file: DataFile, end: int) -> int:
    """Return the number of comment lines before an offset."""
    count = 0
    with RecordScanner(file, Framing()) as records:
        for text in records.read(0, DEFAULT_CHUNK_ROWS):
            if text.end < end:
                count += len(_COMMENT.findall(text.data))
                continue

            # This chunk has the offset, so only its first lines count.
            lines = text.data.split(b"\n")[: text.offsets.searchsorted(end)]
            return count + len(_COMMENT.findall(b"".join(line + b"\n" for line in lines)))
    return count


def _with_companion(chunk: EventChunk, companion: Companion, line_numbers: I64) -> EventChunk:
    """Fill a companion's column. A line's own query ID takes precedence."""
    columns: Any = dict(zip(chunk.columns.schema.names, chunk.columns.columns, strict=True))
    values = companion.read(line_numbers)
    columns[companion.column] = pc.coalesce(columns[companion.column].cast(values.type), values)
    return replace(chunk, columns=pa.record_batch(columns))
