"""Columns that a job names and no file of its source has."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.constant_columns import path_values
from trilith.ingest.sources.content import BrokenStreamError, TextContent
from trilith.ingest.sources.jsonl import JsonLinesReader

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.reader import Reader

# How many files of JSON lines have their first records parsed for the names of members.
_SAMPLED_FILES = 8
# A member may turn up anywhere, so its name is looked for in the text: a second or two at most.
_SEARCHED_BYTES = 2 << 30


def missing_columns(
    files: Sequence[DataFile], reader: Reader, wanted: Iterable[str]
) -> tuple[Sequence[str], Sequence[str]]:
    """The wanted columns that neither a file nor its path has, and the names that there are.

    Files are looked at until all columns are found, mostly one. Files that cannot be read are passed
    over; where none can be, nothing is missing.
    """
    missing = list(wanted)
    known: dict[str, None] = {}
    is_json = isinstance(reader, JsonLinesReader)
    for file in files[:_SAMPLED_FILES] if is_json else files:
        try:
            names = reader.columns(file)
        except SourceError:  # told when the file is read
            continue
        known |= dict.fromkeys([*names, *path_values(file.path)] if names else names)
        missing = [name for name in missing if name not in known]
        if not missing:
            break
    if is_json and missing:
        missing = _never_mentioned(files, missing)
    return (missing if known else ()), list(known)


def _never_mentioned(files: Sequence[DataFile], names: list[str]) -> list[str]:
    """The names that stand nowhere in the text of the files, as far as it is searched."""
    needles = {
        name: (
            json.dumps(last).encode(),
            json.dumps(last, ensure_ascii=False).encode(),
            json.dumps(last).encode()[:-1] + b'\\"',  # within JSON that is kept as text
        )
        for name in names
        for last in [name.rpartition(".")[2]]
    }
    longest = max(len(needle) for each in needles.values() for needle in each)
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
        except (SourceError, BrokenStreamError):  # told when the file is read
            continue
    return list(needles)
