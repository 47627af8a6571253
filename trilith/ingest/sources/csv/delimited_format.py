"""The format settings of a CSV-like file, such as its delimiter, quoting and encoding."""

from __future__ import annotations

import codecs
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.text.records import Framing

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True, slots=True)
class DelimitedFormat:
    """The delimiter, quoting, header and encoding of a delimited file.

    columns, header: The field names (None reads them from the header), and whether there is a header line.
    quote, newlines_in_values: The quote character or None, and whether quoted fields may span lines.
    typed_header: Strip type suffixes from header names, as in RecBole's `user_id:token`.
    encoding: The encoding of files without a UTF-16 or UTF-32 byte order mark.
    is_spaced: Strip spaces around fields.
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
                f"invalid delimiter {self.delimiter!r}: use one or more characters other than line ends"
            )
        if len(self.delimiter) == 1 and not self.delimiter.isascii():
            raise SourceSpecError(
                f"invalid delimiter {self.delimiter!r}: replace it in the file with an ASCII character"
            )
        if len(self.delimiter) > 1 and self.quote is not None:
            raise SourceSpecError(
                f"delimiter {self.delimiter!r} has several characters, which cannot be combined "
                "with quoting; set quote to null"
            )

        if self.quote is not None and (len(self.quote) != 1 or not self.quote.isascii()):
            raise SourceSpecError(f"invalid quote {self.quote!r}: use one ASCII character, or null")
        if self.newlines_in_values and self.quote is None:
            raise SourceSpecError("newlines_in_values needs a quote character; set quote")

        if not self.header and self.columns is None:
            raise SourceSpecError("a file without a header needs its field names in columns")

        try:
            codecs.getincrementaldecoder(self.encoding)().decode(b"")
            "".encode(self.encoding)
        except (LookupError, TypeError) as error:
            raise SourceSpecError(
                f"cannot use the text encoding {self.encoding!r}: {error}"
            ) from error

    @property
    def framing(self) -> Framing:
        """The rules for finding where records end."""
        quote = self.quote if self.newlines_in_values else None
        return Framing(quote, self.max_record_bytes, delimiter=self.delimiter)
