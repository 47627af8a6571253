"""Conversion of concatenated, pretty-printed or array-wrapped JSON objects to one object per line."""

from __future__ import annotations

import json
import re
from itertools import chain, pairwise
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, U8, Bool

# The characters allowed between two objects.
_BETWEEN = b" \t\r\n,[]"
_QUOTE, _BACKSLASH, _OPENS, _CLOSES = b'"\\{}'
_DECODER = json.JSONDecoder()
# If the text ends inside true, -Infinity or an escape, the parser reports the start of that token.
_LONGEST_WORD = 12
# An object's first member, which is used to resynchronize after corrupt data.
_FIRST_MEMBER = re.compile(rb'\{\s*("(?:[^"\\]|\\.)*"\s*:)')
# Longer than any first member used for resynchronization.
_MOST_NAME_BYTES = 1 << 10


class ObjectLines:
    """A filter that puts each JSON object on its own line, unless the text starts as JSON lines.

    An unclosed object extends to the next object with the same first member. `most_bytes` limits the data
    buffered while searching for an object's end.
    """

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        # Whether lines pass through unchanged, so that their byte positions match the file.
        self.are_own = False
        self._first_member = _FIRST_MEMBER

    def to_json_lines(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the text as chunks of JSON lines. An empty chunk means an idle file and is passed through."""
        head = b""
        for block in blocks:
            if not block:
                yield block
                continue

            head += block
            has_lines = _is_json_lines(head)
            if has_lines is None and len(head) <= self._most_bytes:
                continue
            if has_lines is False:
                yield from self._rewrite_as_lines(head, blocks)
                return

            self.are_own = True
            yield head
            yield from blocks
            return

        if head.strip(_BETWEEN):
            yield head

    def _rewrite_as_lines(self, head: bytes, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Yield the objects in `head` and `blocks` as lines. Newlines within an object become carriage returns."""
        match = _FIRST_MEMBER.search(head)
        if match is not None:
            self._first_member = re.compile(rb"\{\s*" + re.escape(match[1]))

        data = b""
        is_skipping = False  # whether the rest of an overlong object is being skipped
        for block in chain([head], blocks):
            if not block:
                yield block
                continue
            # A carriage return, like a newline, is invalid in a string and whitespace elsewhere.
            data += block.replace(b"\n", b"\r")

            if is_skipping:
                next_object = self._first_member.search(data)
                if next_object is None:
                    data = data[-_MOST_NAME_BYTES:]
                    continue
                yield b"\n"
                data = data[next_object.start() :]

            lines, data = _split_complete_objects(data)
            if len(data) > self._most_bytes:
                more, data = self._split_damaged_text(data)
                lines += more
            is_skipping = len(data) > self._most_bytes
            if is_skipping:
                # Emit the overlong start without a newline. The newline follows once the next object is found.
                lines += data
                data = b""
            if lines:
                yield lines

        if data and not is_skipping:
            lines, data = self._split_damaged_text(data)
            yield lines + data

    def _split_damaged_text(self, data: bytes) -> tuple[bytes, bytes]:
        """Cut text before each object that starts with the known first member. Return the lines and the last piece."""
        begins = [match.start() for match in self._first_member.finditer(data, 1)]
        cuts = [0, *begins]
        return b"".join(data[begin:end] + b"\n" for begin, end in pairwise(cuts)), data[cuts[-1] :]


def iter_json_records(blocks: Iterator[bytes], most_bytes: int = 64 << 20) -> Iterator[bytes]:
    """Yield each record of a JSON text as soon as it is complete, skipping blank lines."""
    rest = b""
    for block in ObjectLines(most_bytes).to_json_lines(blocks):
        *lines, rest = (rest + block).split(b"\n")
        yield from filter(bytes.strip, lines)
    if rest.strip():
        yield rest


def _is_json_lines(head: bytes) -> bool | None:
    """Return whether a file that starts with `head` is in JSON lines format, or None if `head` is too short.

    The result is False only for an array of objects, or if the first object spans lines or shares its line with a
    comma or another object. Any other text, even if it is invalid, is read line by line.
    """
    text = head.lstrip()
    line, newline, others = text.partition(b"\n")
    second_line = others.partition(b"\n")[0]
    if _is_object(second_line) and line.strip() != b"[":
        return True  # even if the first line is corrupt

    if text.startswith(b"["):
        inner = text.lstrip(_BETWEEN)
        return not inner.startswith(b"{") if inner else None
    if not text.startswith(b"{"):
        return True if text else None
    if newline and _object_end(line)[0] == len(line.rstrip()):
        return True

    # The first object spans several lines, or is followed by another on its line, or is incomplete or corrupt.
    object_end, is_cut = _object_end(text)
    if object_end is None:
        return None if is_cut else True
    if b"\n" in text[:object_end]:
        return False
    rest = text[object_end:].lstrip(b" \t\r")
    return not rest.startswith((b"{", b",")) if rest else None


def _is_object(line: bytes) -> bool:
    line = line.strip()
    return line.startswith(b"{") and _object_end(line)[0] == len(line)


def _object_end(text: bytes) -> tuple[int | None, bool]:
    """Return where the first JSON value ends (None if it is invalid), and whether it is merely truncated."""
    # Latin-1 has one character per byte, so string indices are byte positions.
    decoded = text.decode("latin-1")
    try:
        return _DECODER.raw_decode(decoded)[1], False
    except json.JSONDecodeError as error:
        is_cut = error.pos >= len(decoded.rstrip()) - _LONGEST_WORD
        return None, is_cut or error.msg.startswith("Unterminated string")
    except ValueError, RecursionError:  # a number of too many digits, or nested too deeply
        return None, False


def _split_complete_objects(data: bytes) -> tuple[bytes, bytes]:
    """Return the complete objects and any stray text between them as lines, and the remaining data."""
    lines = []
    position = 0
    for begin, end in zip(*_top_level_spans(data), strict=False):
        if between := data[position:begin].strip(_BETWEEN):
            lines.append(between)
        position = end + 1
        lines.append(data[begin:position])
    if lines:
        lines.append(b"")
    return b"\n".join(lines), data[position:].lstrip(_BETWEEN)


def _top_level_spans(data: bytes) -> tuple[list[int], list[int]]:
    """Return the positions of the top-level objects' opening and closing braces. The last object may be unclosed."""
    raw = np.frombuffer(data, np.uint8)
    quotes = np.flatnonzero(raw == _QUOTE)
    if b'\\"' in data:
        quotes = quotes[~_escaped_quote_mask(raw, quotes)]
    braces = np.flatnonzero((raw == _OPENS) | (raw == _CLOSES))
    braces = braces[np.searchsorted(quotes, braces) % 2 == 0]  # outside strings

    opens = raw[braces] == _OPENS
    depth = np.cumsum(np.where(opens, 1, -1))
    # `depth` is the nesting after each brace. Unmatched closing braces must not make it negative, so subtract
    # its lowest value so far. For the braces } { }, that turns -1, 0, -1 into 0, 1, 0.
    depth -= np.minimum.accumulate(np.minimum(depth, 0))
    depth_before = np.append(0, depth[:-1])
    begins = braces[opens & (depth == 1)]
    ends = braces[~opens & (depth_before == 1)]
    return begins.tolist(), ends.tolist()


def _escaped_quote_mask(raw: U8, quotes: I64) -> Bool:
    """Return a mask of the quotes that follow an odd number of backslashes."""
    # `last` is, for each quote, the position of the nearest byte before it that is not a backslash.
    others = np.where(raw == _BACKSLASH, -1, np.arange(len(raw)))
    last = np.maximum.accumulate(others)[quotes - 1]
    are_odd: Bool = (quotes - 1 - last) % 2 == 1
    return are_odd & (quotes > 0)
