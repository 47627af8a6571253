"""Detection of columns that a job uses but no file of its source has."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.constant_columns import hive_partition_values
from trilith.ingest.sources.file_access.content import BrokenStreamError, TextContent
from trilith.ingest.sources.file_access.files import DataFile, is_tfrecord
from trilith.ingest.sources.file_access.fingerprint import read_head
from trilith.ingest.sources.formats.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ingest.sources.file_access.reader import Reader

# The number of JSON lines or TFRecord files whose first records are sampled for member names.
_SAMPLED_FILES = 8
# A member may first appear anywhere, so the raw text is searched, for a second or two at most.
_SEARCHED_BYTES = 2 << 30


def find_missing_columns(
    files: Sequence[DataFile], reader: Reader, wanted: Iterable[str]
) -> tuple[Sequence[str], Sequence[str]]:
    """Return the wanted columns that no file or file path has, and the column names that exist.

    Files are inspected until all columns are found. Unreadable files are skipped, and if all are unreadable,
    no column is reported missing.
    """
    missing = list(wanted)
    known: dict[str, None] = {}
    is_json = isinstance(reader, JsonLinesReader)
    # In a sparse format, a record omits the columns that it has no value for.
    is_sparse = is_json

    for index, file in enumerate(files):
        if is_sparse and index >= _SAMPLED_FILES:
            break
        try:
            names = reader.columns(file)
            # TFRecord is sparse too. Check for it once, and only if the first readable file lacks a column.
            is_first_with_names = bool(names) and not known
            if is_first_with_names and not is_sparse and not set(names).issuperset(missing):
                is_sparse = is_tfrecord(read_head(file))
        except SourceError:  # reported when the file is read
            continue

        if names:
            known |= dict.fromkeys([*names, *hive_partition_values(file.path)])
        missing = [name for name in missing if name not in known]
        if not missing:
            break

    if is_sparse and missing:
        missing = _find_absent_names(files, missing, is_json)
    return (missing if known else ()), list(known)


def _json_spellings(name: str) -> list[bytes]:
    """Return the ways in which JSON text may spell the last part of a dotted name."""
    member = name.rpartition(".")[2]
    escaped = json.dumps(member).encode()
    unescaped = json.dumps(member, ensure_ascii=False).encode()
    # In JSON that is nested in a string, the closing quote is escaped.
    inside_string = escaped[:-1] + b'\\"'
    return [escaped, unescaped, inside_string]


def _protobuf_spellings(name: str) -> list[bytes]:
    """Return a name as protobuf stores it, after the last byte of its length. Each such byte holds 7 bits."""
    size = len(name.encode())
    last_length_byte = size if size < 128 else size >> 7
    return [(chr(last_length_byte) + name).encode()]


def _find_absent_names(files: Sequence[DataFile], names: list[str], is_json: bool) -> list[str]:
    """Return the names that occur nowhere in the files' bytes, or none if the files are too large to tell."""
    spellings = _json_spellings if is_json else _protobuf_spellings
    needles = {name: spellings(name) for name in names}
    longest = max(len(needle) for variants in needles.values() for needle in variants)

    searched = 0
    for file in files:
        before = b""  # the end of the previous block, because a name may span two blocks
        try:
            # With bookmarks, the search would wait forever at the end of a followed file.
            with TextContent(replace(file, bookmarks=None)) as content:
                for block in content.blocks() if is_json else content.read_bytes():
                    text = before + block
                    names = [name for name in names if not any(n in text for n in needles[name])]
                    searched += len(block)
                    if not names or searched > _SEARCHED_BYTES:
                        return []
                    before = text[-longest:]
        except SourceError, BrokenStreamError:  # reported when the file is read
            continue
    return names
