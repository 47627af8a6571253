"""Detection of columns that a job uses but no file of its source has."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.constant_columns import hive_partition_values
from trilith.ingest.sources.content import BrokenStreamError, TextContent
from trilith.ingest.sources.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.reader import Reader

# The number of JSON lines files whose first records are sampled for member names.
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
    for file in files[:_SAMPLED_FILES] if is_json else files:
        try:
            names = reader.columns(file)
        except SourceError:  # reported when the file is read
            continue
        known |= dict.fromkeys([*names, *hive_partition_values(file.path)] if names else names)
        missing = [name for name in missing if name not in known]
        if not missing:
            break
    if is_json and missing:
        missing = _names_absent_from_files(files, missing)
    return (missing if known else ()), list(known)


def _names_absent_from_files(files: Sequence[DataFile], names: list[str]) -> list[str]:
    needles = {
        name: (
            json.dumps(last).encode(),
            json.dumps(last, ensure_ascii=False).encode(),
            json.dumps(last).encode()[:-1] + b'\\"',  # inside JSON that is stored as a string
        )
        for name in names
        for last in [name.rpartition(".")[2]]
    }
    longest = max(len(needle) for variants in needles.values() for needle in variants)
    searched = 0
    for file in files:
        before = b""
        try:
            with TextContent(file) as content:
                for block in content.blocks():
                    text = before + block
                    for name in list(needles):
                        if any(needle in text for needle in needles[name]):
                            del needles[name]
                    searched += len(block)
                    if not needles or searched > _SEARCHED_BYTES:
                        return []
                    before = text[-longest:]
        except (SourceError, BrokenStreamError):  # reported when the file is read
            continue
    return list(needles)
