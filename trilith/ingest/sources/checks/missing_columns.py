"""Detection of columns that a job uses but no file of its source has."""

from __future__ import annotations

import json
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
    is_sparse = is_json = isinstance(reader, JsonLinesReader)
    for file in (file for at, file in enumerate(files) if at < _SAMPLED_FILES or not is_sparse):
        try:
            names = reader.columns(file)
            if names and not (is_sparse or known or {*names}.issuperset(missing)):
                is_sparse = is_tfrecord(read_head(file))
        except SourceError:  # reported when the file is read
            continue
        known |= dict.fromkeys([*names, *hive_partition_values(file.path)] if names else names)
        missing = [name for name in missing if name not in known]
        if not missing:
            break
    if is_sparse and missing:
        missing = _find_absent_names(files, missing, is_json)
    return (missing if known else ()), list(known)


def _find_absent_names(files: Sequence[DataFile], names: list[str], is_json: bool) -> list[str]:
    needles = {
        name: (
            json.dumps(last).encode(),
            json.dumps(last, ensure_ascii=False).encode(),
            json.dumps(last).encode()[:-1] + b'\\"',  # inside JSON that is stored as a string
        )
        if is_json
        else (f"{size >> 7 or size:c}{name}".encode(),)  # after the last byte of its length
        for name in names
        for last, size in [(name.rpartition(".")[2], len(name.encode()))]
    }
    longest = max(len(needle) for variants in needles.values() for needle in variants)
    searched = 0
    for file in files:
        before = b""
        try:
            with TextContent(file) as content:
                for block in content.blocks() if is_json else content.read_bytes():
                    text = before + block
                    names = [name for name in names if not any(n in text for n in needles[name])]
                    searched += len(block)
                    if not names or searched > _SEARCHED_BYTES:
                        return []
                    before = text[-longest:]
        except (SourceError, BrokenStreamError):  # reported when the file is read
            continue
    return names
