"""Explain why a JSON file gives no records, as when they lie inside one object such as {"products": [...]}."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from trilith.ingest.sources.file_access.content import TextContent
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.tools.init.errors import InitError

if TYPE_CHECKING:
    from trilith.ingest.sources.file_access.files import DataFile

# A string, with a colon if it is a member's name, or else a bracket.
_TOKEN = re.compile(r'(?P<string>"(?:[^"\\]|\\.)*")(?P<colon>\s*:)?|(?P<bracket>[][{}])')
_ACCEPTED = "Trilith reads JSON lines, or an array of objects"


class _Container(NamedTuple):
    """An array or an object. The elements of an array share a jq path, so the position tells them apart."""

    path: str
    position: int


def unreadable_json_error(file: DataFile) -> InitError:
    """Return the error for a JSON file whose first records have no members."""
    if advice := _extraction_advice(file):
        return InitError(f"the records seem to lie inside one JSON object. {_ACCEPTED}; {advice}")

    head = JsonLinesReader().head(file)
    reason = head.rejected[0].reason if head is not None and head.rejected else "empty"
    return InitError(
        f"the first JSON record is not usable ({reason}). {_ACCEPTED}; convert the file to one object for each record"
    )


def reject_wrapped_records(path: str, file_format: str, records: int) -> None:
    """Raise InitError if the only record at `path` is a JSON object that contains many objects."""
    is_one_object = file_format == "jsonl" and records == 1
    if is_one_object and (advice := _extraction_advice(find_files(path)[0])):
        raise InitError(f"the data is a single JSON object. {_ACCEPTED}; {advice}")


def _extraction_advice(file: DataFile) -> str | None:
    """Return the command that extracts the objects inside a file's first object, or None if it has too few."""
    with TextContent(file, "utf-8") as content:
        start = next(content.blocks(), b"")
    path = _path_to_most_objects(start.decode("utf-8", "replace"))
    if path is None:
        return None
    return f"extract the records with jq -c {shlex.quote(path)} {shlex.quote(file.partition)} > records.jsonl"


def _path_to_most_objects(text: str) -> str | None:
    """Return the jq path, such as ."products"[], of the objects in the array or object that has the most.

    The text may be cut short.
    """
    open_containers: list[_Container] = []
    object_counts: Counter[_Container] = Counter()
    # The step of the path that leads from the innermost container to the next value.
    step = ""
    for token in _TOKEN.finditer(text):
        bracket = token["bracket"]
        if bracket is None:
            step = f".{token['string']}" if token["colon"] else "[]"
            continue

        if bracket in "]}":
            if len(open_containers) <= 1:
                break  # The first value has ended.
            open_containers.pop()
        elif open_containers:
            parent = open_containers[-1]
            object_counts[parent] += bracket == "{"
            open_containers.append(_Container(parent.path + step, token.start()))
        else:
            open_containers.append(_Container("", token.start()))
        step = "[]"  # a value without a name is an element of an array

    if max(object_counts.values(), default=0) < 2:
        return None
    path = max(object_counts, key=object_counts.__getitem__).path
    return f"{path}[]" if path.startswith(".") else f".{path}[]"
