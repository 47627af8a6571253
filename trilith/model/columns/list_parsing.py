"""Parse strings that hold several values, either delimited or written as a bracketed list.

Unambiguous lists need no configuration: brackets around quoted values or numbers, as Python, NumPy and JSON
write them. Unquoted lists (PostgreSQL's `{light,sale}`, Java's `[light, sale]`, Go's `[light sale]`) are
parsed only if the configured separator is their comma or whitespace.
"""

from __future__ import annotations

import ast
import json
import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from trilith.model.columns.arrow import ListColumn, as_lists, text_buffers
from trilith.model.columns.canonical import as_string
from trilith.model.columns.plain_values import column_to_strings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import Bool
    from trilith.model.columns.arrow import Column

NO_LIST = "is a list that was cut short, or an object"
# A list entry that has its own weight, such as sports:0.7.
WEIGHTED_ID = r"^(.+)[:=] ?([-+]?[\d.]+(?:[eE][-+]?\d+)?)$"

_BRACKETS = (b"[", b"{", b"(")
_CLOSING = {"[": "]", "{": "}", "(": ")"}
# The possible start of a list: a bracket, or a NumPy or Python wrapper such as array(.
_PERHAPS = r"^\s*(array\(|set\(|frozenset\(|deque\(|[\[{(])"
_AROUND = re.compile(
    r"(?:array|set|frozenset|deque)\((.*?)(?:,\s*(?:dtype|maxlen)=[^)\]]*)?\)", re.DOTALL
)
_QUOTED = r'"(?:[^"\\]|\\.)*"|' + r"'(?:[^'\\]|\\.)*'"
_BARE = r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|None|null|NULL|nan|NaN|NaT|<NA>|[Tt]rue|[Ff]alse|\.\.\."
# One value, optionally wrapped in its type: np.str_('light'), UUID('…'), datetime.date(2024, 1, 3).
_ITEM = re.compile(
    rf"(?:[bu]?(?P<quoted>{_QUOTED})|(?P<bare>{_BARE})|datetime\.date(?:time)?\((?P<date>[\d, ]+)\)"
    rf"|[A-Za-z_][\w.]*\((?:(?P<quoted_within>{_QUOTED})|(?P<bare_within>{_BARE}))\))(?:\s*,\s*|\s+|$)",
    re.DOTALL,
)
_UNQUOTED = re.compile(r'\s*(?:("(?:[^"\\]|\\.)*")|([^,"\[\]{}]*))\s*(?:,|$)', re.DOTALL)
# A map, as JSON and Python write it.
_OBJECT = re.compile(rf"(?:{_QUOTED})\s*:|[^\s,:]+:\s", re.DOTALL)
_NULL = re.compile(r"\b(?:null|nan)\b")
_CUT = "..."
_MISSING = frozenset({"None", "null", "NULL", "nan", "NaN", "NaT", "<NA>"})


class ParsedLists(NamedTuple):
    """The values parsed from n strings, and a bool[n] mask of the malformed lists (None if there are none)."""

    lists: ListColumn
    broken: Bool | None = None


def split_values(
    column: Column, separator: str | None, *, in_lists: bool = False, gaps: bool = False
) -> ParsedLists | None:
    """Split each string of a column into its values, or return None if every string is a single value.

    separator: The delimiter, if any. Whitespace around split values is removed, and null is an empty list.
    in_lists: The strings are list elements themselves, so a malformed bracketed list counts as one value.
    gaps: Each null becomes an empty string instead, so that the values after it keep their positions.
    """
    column = column.fill_null(pa.scalar("")) if gaps and column.null_count else column
    found = parse_lists(column, separator, in_lists=in_lists)
    if found is None:
        return None if separator is None else ParsedLists(_split_on_separator(column, separator))
    if separator is None:
        return found
    values = found.lists.values.fill_null(pa.scalar("")) if gaps else found.lists.values
    parts = _split_on_separator(values, separator)
    return ParsedLists(ListColumn(parts.offsets[found.lists.offsets], parts.values), found.broken)


def parse_lists(
    column: Column, separator: str | None, *, in_lists: bool = False
) -> ParsedLists | None:
    """Parse strings such as "['a', 'b']" into lists. Return None if no string looks like a list."""
    data = _column_bytes(column)
    if not any(sign in data for sign in _BRACKETS):
        return None
    found: Any = pc.call_function(
        "match_substring_regex", [column], pc.MatchSubstringOptions(_PERHAPS)
    )
    perhaps: Bool = found.fill_null(False).to_numpy(zero_copy_only=False)
    if not perhaps.any():
        return None
    return _parse_lists(column, separator, perhaps, in_lists=in_lists)


def expand_maps(column: Column) -> Column:
    """Replace maps, structs and strings such as '{"sports": 0.7}' by lists such as ["sports:0.7"]."""
    lists = as_lists(column)
    has_braces = pa.types.is_string(lists.values.type) and b"{" in _column_bytes(lists.values)
    if not (has_braces or isinstance(column.type, pa.MapType | pa.StructType)):
        return column
    rows = [_map_entries(text or "") for text in column_to_strings(lists.values)]
    entries = as_lists(pa.array(rows, pa.list_(pa.string())))
    return ListColumn(entries.offsets[lists.offsets], entries.values).column


def _map_entries(text: str) -> list[bytes]:
    """Return the entries of a JSON or Python map that are not null. Any other string is one entry."""
    for read in (json.loads, ast.literal_eval):
        with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            if isinstance(weights := read(text), dict):
                return [f"{k}:{v}".encode() for k, v in weights.items() if v is not None]
    return [text.encode()]


def _column_bytes(column: Column) -> bytes:
    if not len(column):
        return b""
    starts, text = text_buffers(column)
    return text[starts[0] : starts[-1]].tobytes()


def _split_on_separator(column: Column, separator: str) -> ListColumn:
    parts = as_lists(pc.split_pattern(column, separator))
    # As a signed byte, every ASCII blank and every part of a non-ASCII character is at most a space.
    if (np.frombuffer(_column_bytes(column), np.int8) > ord(" ")).all():
        return parts
    trimmed: Column = pc.call_function("utf8_trim_whitespace", [parts.values])
    return ListColumn(parts.offsets, trimmed)


def _parse_lists(
    column: Column, separator: str | None, perhaps: Bool, *, in_lists: bool
) -> ParsedLists:
    """Parse the strings flagged in `perhaps` as lists, each distinct string only once."""
    broken = np.zeros(len(column), np.bool_)
    known: dict[str, Sequence[str | None] | None] = {}
    texts: list[Any] = column.to_pylist()
    flat: list[str | None] = []
    lengths = np.ones(len(texts), np.int64)
    for row, text in enumerate(texts):
        if text is None:
            lengths[row] = 0
            continue
        if not perhaps[row]:
            flat.append(text)
            continue
        if text not in known:
            read = parse_bracketed_list(text, separator)
            known[text] = (text,) if read is None and in_lists else read
        values = known[text]
        broken[row] = values is None
        flat += values or ()
        lengths[row] = len(values or ())
    lists = ListColumn(np.append(0, np.cumsum(lengths)), pa.array(flat, pa.string()))
    return ParsedLists(lists, broken if broken.any() else None)


def parse_bracketed_list(text: str, separator: str | None) -> Sequence[str | None] | None:
    """Parse a bracketed list. Return (text,) if it is not a list, or None if it is a malformed list."""
    bare = text.strip()
    while around := _AROUND.fullmatch(bare):
        bare = around[1].strip()
    if not bare:  # set()
        return ()
    inside = bare[1:-1].strip()
    begins_quoted = bare[1:].lstrip()[:1] in ("'", '"')
    if bare[0] not in _CLOSING or len(bare) == 1 or bare[-1] != _CLOSING[bare[0]]:
        return None if begins_quoted and bare[0] in _CLOSING else (text,)
    if not inside:
        return ()
    if bare[0] == "{" and _OBJECT.match(inside):
        return (text,) if separator is None else None
    if inside[0] in _CLOSING:
        return _flatten_nested_lists(bare) or (text,)
    values = _parse_quoted_values(inside)
    if values is not None:
        is_plain = bare[0] == "(" and len(values) == 1 and not begins_quoted
        return (text,) if is_plain else None if _CUT in values else values
    splits = separator is not None and separator.strip() in ("", ",")
    if bare[0] == "{" and '"' in inside:  # PostgreSQL quotes only what needs it
        return _parse_unquoted(inside, ",")
    if begins_quoted:
        return None
    if splits and bare[0] != "(":
        return _parse_unquoted(inside, "," if bare[0] == "{" else separator or ",") or (text,)
    return (text,)


def _flatten_nested_lists(text: str) -> list[str | None] | None:
    """Flatten nested lists into their values. Return None if the text is anything else."""
    try:
        found: Any = ast.literal_eval(_NULL.sub("None", text))
    except (ValueError, SyntaxError, RecursionError, MemoryError):
        return None
    values: list[str | None] = []
    inner = list(found)
    while inner:
        item = inner.pop(0)
        if isinstance(item, list | tuple | set):
            inner = [*item, *inner]
        elif isinstance(item, dict):
            return None
        else:
            values.append(as_string(item))
    return values


def _parse_quoted_values(inside: str) -> list[str | None] | None:
    """Parse list contents made of quoted strings, numbers and null words. Return None otherwise."""
    found: list[str | None] = []
    at = 0
    while at < len(inside):
        match = _ITEM.match(inside, at)
        if match is None:
            return None
        quoted = match["quoted"] or match["quoted_within"]
        plain = match["bare"] or match["bare_within"]
        if quoted is not None:
            found.append(_unquote(quoted))
        elif plain is not None:
            is_point = plain[-1] == "." and plain != _CUT  # NumPy writes 1.0 as "1."
            found.append(None if plain in _MISSING else plain[:-1] if is_point else plain)
        else:
            numbers = [int(number) for number in match["date"].split(",")]
            found.append(as_string(datetime(*numbers, tzinfo=UTC)))  # type: ignore[misc, arg-type]
        at = match.end()
    return found


def _parse_unquoted(inside: str, separator: str) -> list[str | None] | None:
    """Parse list contents whose values are quoted only if necessary. Return None if they are malformed."""
    if not separator.strip():
        words = [word.strip(",") for word in inside.split()]
        return None if re.search(r"[\[\]{}]", inside) else [*words]
    found: list[str | None] = []
    at = 0
    while at < len(inside):
        match = _UNQUOTED.match(inside, at)
        if match is None:
            return None
        plain = (match[2] or "").strip()
        found.append(_unquote(match[1]) if match[1] is not None else plain)
        at = match.end()
    return found


def _unquote(quoted: str) -> str:
    """Remove the quotes from a string and decode its JSON or Python escapes."""
    if "\\" not in quoted:
        return quoted[1:-1]
    for read in (json.loads, ast.literal_eval):
        try:
            return str(read(quoted))
        except (ValueError, SyntaxError):
            continue
    return re.sub(r"\\(.)", r"\1", quoted[1:-1])
