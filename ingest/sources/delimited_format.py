"""How a delimited file is written."""

from __future__ import annotations

import codecs
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.records import Framing

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True)
class DelimitedFormat:
    """How a delimited file is written.

    columns: the names of the fields; None: the header names them. header: whether the file begins
    with a header, which is skipped if columns are given. quote: None: quotes are ordinary
    characters. newlines_in_values: a quoted field may span several lines. typed_header: names in
    the header carry a type after a colon, as in RecBole's atomic files (`user_id:token`); the type
    is cut off. encoding: that of files without a byte order mark of UTF-16 or UTF-32. is_spaced: blanks
    around a field are no part of it.
    """

    delimiter: str = ","
    columns: Sequence[str] | None = None
    header: bool = True
    quote: str | None = '"'
    newlines_in_values: bool = False
    typed_header: bool = False
    encoding: str = "utf-8"
    max_record_bytes: int = 1 << 20
    is_spaced: bool = False

    def __post_init__(self) -> None:
        if not self.delimiter or set(self.delimiter) & {"\n", "\r"}:
            raise SourceSpecError(
                f"delimiter {self.delimiter!r}: give one or more characters other than line ends"
            )
        if len(self.delimiter) > 1 and self.quote is not None:
            raise SourceSpecError(
                f"delimiter {self.delimiter!r} has several characters, which cannot be combined "
                "with quoting; set quote to null"
            )
        if self.quote is not None and (len(self.quote) != 1 or not self.quote.isascii()):
            raise SourceSpecError(f"quote {self.quote!r}: give one ASCII character, or null")
        if self.newlines_in_values and self.quote is None:
            raise SourceSpecError("newlines_in_values needs a quote character; set quote")
        if not self.header and self.columns is None:
            raise SourceSpecError("a file without a header needs columns: the names of its fields")
        try:
            codecs.getincrementaldecoder(self.encoding)().decode(b"")
            "".encode(self.encoding)
        except (LookupError, TypeError) as error:
            raise SourceSpecError(f"encoding {self.encoding!r}: {error}") from error

    @property
    def framing(self) -> Framing:
        """How records of this format are framed."""
        quote = self.quote if self.newlines_in_values else None
        return Framing(quote, self.max_record_bytes, delimiter=self.delimiter)
