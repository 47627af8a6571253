"""Infer a text file's encoding with chardet, and describe it with a value that lets the user check it."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from trilith.ingest.sources.file_access.content import BrokenStreamError, TextContent

if TYPE_CHECKING:
    from trilith.ingest.sources.file_access.files import DataFile

# The search for text ends after this many blocks of 1 MB, or once it has as many bytes as chardet examines.
_SEARCHED_BLOCKS = 256
_TEXT_BYTES = 200_000
# Adjacent ASCII fields, with the delimiters around them. They read the same in nearly every encoding.
_ASCII_FIELDS = re.compile(rb"[,;\t\r\n][\x01-\x7f]*[,;\t\r\n]")
# For these results of chardet, the job gets utf-8: later data may go beyond ASCII, and the reader removes a byte
# order mark. chardet gives None for binary data, which the reader rejects with its cause.
_READ_AS_UTF8 = (None, "ascii", "UTF-8-SIG")

_NON_ASCII = re.compile(r"[^\x00-\x7f]")
_FIELD_END = re.compile(r'[,;|"\t\r\n]')
# An example has at most this many characters on each side of its first non-ASCII one.
_SHOWN_CHARS = 30


class TextEncoding(NamedTuple):
    """A value for `source.encoding`, and a decoded field that goes beyond ASCII, if the file has one."""

    name: str
    example: str | None

    @property
    def is_uncertain(self) -> bool:
        """Whether other encodings can decode the same bytes to other text. Unicode's encodings identify themselves."""
        return not self.name.startswith("utf")

    def __str__(self) -> str:
        return self.name if self.example is None else f"{self.name}, as in {self.example!r}"


def infer_encoding(file: DataFile, given: str | None) -> TextEncoding:
    """Return a file's encoding, which is `given` unless that is None. Raises LookupError if `given` is unknown."""
    name = given or _detect(_sample_text(file))
    return TextEncoding(name, _first_non_ascii_value(file, name))


def _detect(data: bytes) -> str:
    import chardet

    # The code pages of DOS, old Macs and mainframes are left out, because short Western values resemble them.
    eras = chardet.EncodingEra.MODERN_WEB | chardet.EncodingEra.LEGACY_ISO
    name = chardet.detect(data, encoding_era=eras, max_bytes=_TEXT_BYTES)["encoding"]
    return "utf-8" if name in _READ_AS_UTF8 else codecs.lookup(str(name)).name


def _sample_text(file: DataFile) -> bytes:
    """Return a file's bytes without its ASCII fields. In a log, the first other value may follow megabytes of them."""
    sample = bytearray()
    with TextContent(file) as content, suppress(BrokenStreamError):
        for block in islice(content.read_bytes(), _SEARCHED_BLOCKS):
            # An even number of bytes is removed, so that two-byte characters stay aligned.
            sample += _ASCII_FIELDS.sub(lambda fields: b"\n" * (2 - len(fields[0]) % 2), block)
            if len(sample) > _TEXT_BYTES:
                break
    return bytes(sample)


def _first_non_ascii_value(file: DataFile, encoding: str) -> str | None:
    """Return the first field that goes beyond ASCII, as the reader decodes it. A long field is cut around that place."""
    with TextContent(file, encoding) as content, suppress(BrokenStreamError):
        for block in islice(content.blocks(), _SEARCHED_BLOCKS):
            if block.isascii():
                continue
            text = block.decode(content.encoding, "replace")
            if match := _NON_ASCII.search(text):
                at = match.start()
                before = _FIELD_END.split(text[max(0, at - _SHOWN_CHARS) : at])[-1]
                after = _FIELD_END.split(text[at : at + _SHOWN_CHARS])[0]
                return (before + after).strip()
    return None
