"""JSON objects that have no lines of their own, given one each: back to back, in an array, over several lines."""

from __future__ import annotations

import json
import re
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.base.arrays import I64, U8, Bool

# What may stand between two objects.
_BETWEEN = b" \t\r\n,[]"
_QUOTE, _BACKSLASH, _OPENS, _CLOSES = b'"\\{}'
_DECODER = json.JSONDecoder()
# Where text breaks off within true, -Infinity or \ud83d, its parser blames the beginning of that.
_LONGEST_WORD = 12
# The first member of an object, by which one is found again behind a damage.
_FIRST_MEMBER = re.compile(rb'\{\s*("(?:[^"\\]|\\.)*"\s*:)')
# Longer than the first member of any object that has to be found again.
_MOST_NAME_BYTES = 1 << 10


class ObjectLines:
    """Gives every object of a text a line, unless the text has one record a line, as its beginning tells.

    An object that is never closed costs itself, up to the next one with the same first member.
    most_bytes: how much is held to find the end of one.
    """

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        # Whether lines come as they are, so that their places are those of the text.
        self.are_own = False
        self._first_member = _FIRST_MEMBER

    def lines(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """The text of blocks, in others. An empty block is passed on at once: there is no more at present."""
        head = b""
        for block in blocks:
            if not block:
                yield block
                continue
            head += block
            has_lines = _has_lines(head)
            if has_lines is None and len(head) <= self._most_bytes:
                continue
            if has_lines is False:
                yield from self._rewritten(head, blocks)
                return
            self.are_own = True
            yield head
            yield from blocks
            return
        if head.strip(_BETWEEN):
            yield head

    def _rewritten(self, head: bytes, blocks: Iterator[bytes]) -> Iterator[bytes]:
        found = _FIRST_MEMBER.search(head)
        if found is not None:
            self._first_member = re.compile(rb"\{\s*" + re.escape(found[1]))
        data, is_lost = b"", False
        while True:
            # A line end within a text is as wrong as a carriage return there, and elsewhere both are blanks.
            data += head.replace(b"\n", b"\r")
            if is_lost and (again := self._first_member.search(data)):
                yield b"\n"
                data, is_lost = data[again.start() :], False
            if is_lost:
                data = data[-_MOST_NAME_BYTES:]
            else:
                lines, data = _complete(data)
                if len(data) > self._most_bytes:
                    more, data = self._without_damage(data)
                    lines += more
                    is_lost = len(data) > self._most_bytes
                    if is_lost:
                        lines, data = lines + data, b""
                if lines:
                    yield lines
            for head in blocks:
                if head:
                    break
                yield head
            else:
                break
        if data and not is_lost:
            lines, data = self._without_damage(data)
            yield lines + data

    def _without_damage(self, data: bytes) -> tuple[bytes, bytes]:
        """Lines of what seem to be objects, where the first is never closed; and the last of them."""
        begins = [found.start() for found in self._first_member.finditer(data, 1)]
        cuts = [0, *begins]
        return b"".join(data[a:b] + b"\n" for a, b in pairwise(cuts)), data[cuts[-1] :]


def json_records(blocks: Iterator[bytes], most_bytes: int = 64 << 20) -> Iterator[bytes]:
    """The records of a text of JSON, as soon as each has come; blank lines are none."""
    rest = b""
    for block in ObjectLines(most_bytes).lines(blocks):
        *lines, rest = (rest + block).split(b"\n")
        yield from filter(bytes.strip, lines)
    if rest.strip():
        yield rest


def _has_lines(head: bytes) -> bool | None:
    """Whether a text that begins so has one record a line; None: that takes more of it."""
    text = head.lstrip()
    line, end, others = text.partition(b"\n")
    if _is_object(others.partition(b"\n")[0]) and line.strip() != b"[":
        return True  # whatever happened to the first
    if text.startswith(b"["):
        inner = text.lstrip(_BETWEEN)
        return not inner.startswith(b"{") if inner else None
    if not text.startswith(b"{"):
        return True if text else None
    if end and _object_end(line)[0] == len(line.rstrip()):
        return True
    at, is_cut = _object_end(text)
    if at is None:
        return None if is_cut else True
    if b"\n" in text[:at]:
        return False
    rest = text[at:].lstrip(b" \t\r")
    return not rest.startswith((b"{", b",")) if rest else None


def _is_object(line: bytes) -> bool:
    line = line.strip()
    return line.startswith(b"{") and _object_end(line)[0] == len(line)


def _object_end(text: bytes) -> tuple[int | None, bool]:
    """Where the first value of a text ends. None: nowhere; and whether only its end is missing."""
    # Of one sign a byte, so that places are those of bytes.
    decoded = text.decode("latin-1")
    try:
        return _DECODER.raw_decode(decoded)[1], False
    except json.JSONDecodeError as error:
        is_cut = error.pos >= len(decoded.rstrip()) - _LONGEST_WORD
        return None, is_cut or error.msg.startswith("Unterminated string")
    except (ValueError, RecursionError):  # a number of too many digits, or nested too deeply
        return None, False


def _complete(data: bytes) -> tuple[bytes, bytes]:
    """Lines of the objects that are closed, and of what stands between them; and the rest."""
    found = []
    at = 0
    for begin, end in zip(*_outermost(data), strict=False):
        if between := data[at:begin].strip(_BETWEEN):
            found.append(between)
        at = end + 1
        found.append(data[begin:at])
    if found:
        found.append(b"")
    return b"\n".join(found), data[at:].lstrip(_BETWEEN)


def _outermost(data: bytes) -> tuple[list[int], list[int]]:
    """Where objects begin that are in no other, and where they end; the last may have no end."""
    raw = np.frombuffer(data, np.uint8)
    quotes = np.flatnonzero(raw == _QUOTE)
    if b'\\"' in data:
        quotes = quotes[~_are_escaped(raw, quotes)]
    braces = np.flatnonzero((raw == _OPENS) | (raw == _CLOSES))
    braces = braces[np.searchsorted(quotes, braces) % 2 == 0]
    opens = raw[braces] == _OPENS
    depth = np.cumsum(np.where(opens, 1, -1))
    # One that closes nothing counts for nothing.
    depth -= np.minimum.accumulate(np.minimum(depth, 0))
    before = np.append(0, depth[:-1])
    begins = braces[opens & (depth == 1)]
    return begins.tolist(), braces[~opens & (before == 1)].tolist()


def _are_escaped(raw: U8, quotes: I64) -> Bool:
    """Whether an odd number of backslashes stands before each quote."""
    others = np.where(raw == _BACKSLASH, -1, np.arange(len(raw)))
    last = np.maximum.accumulate(others)[quotes - 1]
    are_odd: Bool = (quotes - 1 - last) % 2 == 1
    return are_odd & (quotes > 0)
