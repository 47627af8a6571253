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

from trilith.base.reasons import Reason, ReasonCode
from trilith.model.columns.arrow import ListColumn, as_lists, text_buffers
from trilith.model.columns.canonical import as_string
from trilith.model.columns.plain_values import column_to_strings

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import Bool
    from trilith.model.columns.arrow import Column

NO_LIST = Reason("is a list that was cut short, or an object", ReasonCode.TRUNCATED_LIST)
# A list entry that has its own weight, such as sports:0.7.
WEIGHTED_ID = r"^(.+)[:=] ?([-+]?[\d.]+(?:[eE][-+]?\d+)?)$"

_BRACKETS = (b"[", b"{", b"(")
_CLOSING = {"[": "]", "{": "}", "(": ")"}
_QUOTES = ("'", '"')
# The possible start of a list: a bracket, or a NumPy or Python wrapper such as array(.
_LIST_START = r"^\s*(array\(|set\(|frozenset\(|deque\(|[\[{(])"
# A wrapper such as array([1, 2], dtype=int32). Group 1 is its content.
_WRAPPER = re.compile(
    r"(?:array|set|frozenset|deque)\((.*?)(?:,\s*(?:dtype|maxlen)=[^)\]]*)?\)", re.DOTALL
)
_QUOTED = r'"(?:[^"\\]|\\.)*"|' + r"'(?:[^'\\]|\\.)*'"
# A value that needs no quotes: a number, a null, a boolean or an ellipsis.
_BARE = r"[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|None|null|NULL|nan|NaN|NaT|<NA>|[Tt]rue|[Ff]alse|\.\.\."
# One value, optionally wrapped in its type: np.str_('light'), UUID('…'), datetime.date(2024, 1, 3).
_ITEM = re.compile(
    rf"(?:[bu]?(?P<quoted>{_QUOTED})|(?P<bare>{_BARE})|datetime\.date(?:time)?\((?P<date>[\d, ]+)\)"
    rf"|[A-Za-z_][\w.]*\((?:(?P<quoted_within>{_QUOTED})|(?P<bare_within>{_BARE}))\))(?:\s*,\s*|\s+|$)",
    re.DOTALL,
)
# One value up to a comma. Group 1 has it if it is quoted, and otherwise group 2.
_UNQUOTED = re.compile(r'\s*(?:("(?:[^"\\]|\\.)*")|([^,"\[\]{}]*))\s*(?:,|$)', re.DOTALL)
# A map, as JSON and Python write it.
_OBJECT = re.compile(rf"(?:{_QUOTED})\s*:|[^\s,:]+:\s", re.DOTALL)
# A null that Python does not know. Quoted strings match first, as group 1, so that the words in them stay.
_NULL = re.compile(rf"({_QUOTED})|\b(?:null|nan)\b", re.DOTALL)
# NumPy and pandas print this in place of the middle of a long list.
_ELLIPSIS = "..."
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
    parsed = parse_lists(column, separator, in_lists=in_lists)
    if parsed is None:
        return None if separator is None else ParsedLists(_split_on_separator(column, separator))
    if separator is None:
        return parsed

    values = parsed.lists.values.fill_null(pa.scalar("")) if gaps else parsed.lists.values
    parts = _split_on_separator(values, separator)
    # Each row has a range of values, and each value a range of parts. Composing the offsets gives each row's parts.
    return ParsedLists(ListColumn(parts.offsets[parsed.lists.offsets], parts.values), parsed.broken)


def parse_lists(
    column: Column, separator: str | None, *, in_lists: bool = False
) -> ParsedLists | None:
    """Parse strings such as "['a', 'b']" into lists. Return None if no string looks like a list.

    The arguments are those of split_values(). A string that is not a bracketed list becomes a list of one value.
    """
    data = _column_bytes(column)
    if not any(bracket in data for bracket in _BRACKETS):
        return None

    matches: Any = pc.call_function(
        "match_substring_regex", [column], pc.MatchSubstringOptions(_LIST_START)
    )
    may_be_list: Bool = matches.fill_null(False).to_numpy(zero_copy_only=False)
    if not may_be_list.any():
        return None
    return _parse_lists(column, separator, may_be_list, in_lists=in_lists)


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
    has_no_whitespace = (np.frombuffer(_column_bytes(column), np.int8) > ord(" ")).all()
    if has_no_whitespace:
        return parts
    trimmed: Column = pc.call_function("utf8_trim_whitespace", [parts.values])
    return ListColumn(parts.offsets, trimmed)


def _parse_lists(
    column: Column, separator: str | None, may_be_list: Bool, *, in_lists: bool
) -> ParsedLists:
    """Parse the strings flagged in `may_be_list`, each distinct string only once."""
    broken = np.zeros(len(column), np.bool_)
    parsed_by_text: dict[str, Sequence[str | None] | None] = {}
    texts: list[Any] = column.to_pylist()
    flat: list[str | None] = []
    lengths = np.ones(len(texts), np.int64)

    for row, text in enumerate(texts):
        if text is None:
            lengths[row] = 0
            continue
        if not may_be_list[row]:
            flat.append(text)
            continue

        if text not in parsed_by_text:
            parsed = parse_bracketed_list(text, separator)
            parsed_by_text[text] = (text,) if parsed is None and in_lists else parsed
        values = parsed_by_text[text]
        broken[row] = values is None
        flat += values or ()
        lengths[row] = len(values or ())

    lists = ListColumn(np.append(0, np.cumsum(lengths)), pa.array(flat, pa.string()))
    return ParsedLists(lists, broken if broken.any() else None)


def parse_bracketed_list(text: str, separator: str | None) -> Sequence[str | None] | None:
    """Parse a bracketed list. There are three kinds of result:

    - A list gives its values, with None for nulls: "['a', None]" gives ["a", None], and "[]" gives no values.
    - Any other string is a single value, and gives (text,). Examples are "light" and "(1995)".
    - A malformed list gives None. Examples are the truncated "['a', 'b" and "[1, ..., 9]".

    A map such as '{"a": 1}' is a single value if `separator` is None, and malformed otherwise.
    """
    bare = text.strip()
    while wrapped := _WRAPPER.fullmatch(bare):
        bare = wrapped[1].strip()
    if not bare:  # set()
        return ()

    opening = bare[0]
    if opening not in _CLOSING:
        return (text,)
    if bare[-1] != _CLOSING[opening]:
        is_truncated = bare[1:].lstrip().startswith(_QUOTES)  # such as ['a', 'b
        return None if is_truncated else (text,)

    inside = bare[1:-1].strip()
    if not inside:
        return ()
    if opening == "{" and _OBJECT.match(inside):
        return (text,) if separator is None else None
    if inside[0] in _CLOSING:
        flattened = _flatten_nested_lists(bare) or (text,)
        return None if _ELLIPSIS in flattened else flattened

    values = _parse_quoted_values(inside)
    if values is None:
        return _parse_unquoted_list(text, opening, inside, separator)

    is_parenthesized_value = opening == "(" and len(values) == 1 and not inside.startswith(_QUOTES)
    if is_parenthesized_value:  # such as (1995)
        return (text,)
    return None if _ELLIPSIS in values else values


def _parse_unquoted_list(
    text: str, opening: str, inside: str, separator: str | None
) -> Sequence[str | None] | None:
    """Finish parse_bracketed_list() for brackets around unquoted words."""
    if opening == "{" and '"' in inside:  # PostgreSQL quotes only the values that need it
        return _parse_unquoted(inside, ",")
    if inside.startswith(_QUOTES):  # _parse_quoted_values() has already failed on it
        return None

    is_comma_or_whitespace = separator is not None and separator.strip() in ("", ",")
    if opening == "(" or not is_comma_or_whitespace:
        return (text,)

    # PostgreSQL always writes commas, even if the job's separator is whitespace.
    if opening == "{" or not separator:
        separator = ","
    return _parse_unquoted(inside, separator) or (text,)


def _flatten_nested_lists(text: str) -> list[str | None] | None:
    """Flatten nested lists into their values. Return None if the text is anything else.

    An ellipsis is kept as a value, so that the caller can reject the list.
    """
    python_text = _NULL.sub(lambda match: match[1] or "None", text)
    try:
        nested: Any = ast.literal_eval(python_text)
    except ValueError, TypeError, SyntaxError, RecursionError, MemoryError:
        return None

    values: list[str | None] = []
    pending = list(nested)
    while pending:
        item = pending.pop(0)
        if isinstance(item, list | tuple | set):
            pending = [*item, *pending]
        elif item is Ellipsis:
            values.append(_ELLIPSIS)
        else:
            try:
                values.append(as_string(item))
            except TypeError, ValueError:  # such as a map, or bytes that are not UTF-8
                return None
    return values


def _parse_quoted_values(inside: str) -> list[str | None] | None:
    """Parse list contents made of quoted strings, numbers, dates and null words. Return None otherwise.

    An ellipsis is kept as a value, so that the caller can reject the list.
    """
    values: list[str | None] = []
    position = 0
    while position < len(inside):
        match = _ITEM.match(inside, position)
        if match is None:
            return None

        quoted = match["quoted"] or match["quoted_within"]
        plain = match["bare"] or match["bare_within"]
        if quoted is not None:
            values.append(_unquote(quoted))
        elif plain in _MISSING:
            values.append(None)
        elif plain == _ELLIPSIS:
            values.append(plain)
        elif plain is not None:
            values.append(plain.removesuffix("."))  # NumPy writes 1.0 as "1."
        else:
            try:
                numbers = [int(number) for number in match["date"].split(",")]
                values.append(as_string(datetime(*numbers, tzinfo=UTC)))  # type: ignore[misc, arg-type]
            except TypeError, ValueError, OverflowError:  # the numbers are no date
                return None
        position = match.end()
    return values


def _parse_unquoted(inside: str, separator: str) -> list[str | None] | None:
    """Parse list contents whose values are quoted only if necessary. Return None if they are malformed.

    separator: Whitespace splits at whitespace, and any other value splits at commas.
    """
    if not separator.strip():
        words = [word.strip(",") for word in inside.split()]
        return None if re.search(r"[\[\]{}]", inside) else [*words]

    values: list[str | None] = []
    position = 0
    while position < len(inside):
        match = _UNQUOTED.match(inside, position)
        if match is None:
            return None
        plain = (match[2] or "").strip()
        values.append(_unquote(match[1]) if match[1] is not None else plain)
        position = match.end()
    return values


def _unquote(quoted: str) -> str:
    """Remove the quotes from a string and decode its JSON or Python escapes."""
    if "\\" not in quoted:
        return quoted[1:-1]
    for read in (json.loads, ast.literal_eval):
        try:
            return str(read(quoted))
        except ValueError, SyntaxError:
            continue
    return re.sub(r"\\(.)", r"\1", quoted[1:-1])
