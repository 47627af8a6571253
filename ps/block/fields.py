"""Read and validate the fields of decoded msgpack lists."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError
from trilith.ps.block.block import Cursor

if TYPE_CHECKING:
    from collections.abc import Iterator

_LEAST = -(1 << 63)
_MOST = (1 << 63) - 1


class FieldReader:
    """A reader of one list's fields in order. Its methods raise CorruptFileError for invalid fields.

    name, what: The file and the list, as errors name them. value: The list. length: Its required length, if any.
    """

    def __init__(self, name: str, value: object, what: str, length: int | None = None) -> None:
        self._name = name
        self._what = what
        if not isinstance(value, list) or (length is not None and len(value) != length):
            raise self.corruption_error(f"is not a list{'' if length is None else f' of {length}'}")
        self._remaining = iter(value)
        self.length = len(value)

    def corruption_error(self, how: str) -> CorruptFileError:
        """Build a CorruptFileError about this list. `how` describes the problem, such as "has no shards"."""
        return CorruptFileError(self._name, f"{self._what} {how}")

    def read_str(self) -> str:
        return self._take_typed(str, "a string")

    def read_bytes(self) -> bytes:
        return self._take_typed(bytes, "bytes")

    def read_bool(self) -> bool:
        return self._take_typed(bool, "true or false")

    def read_optional_str(self) -> str | None:
        value = self.read_field()
        return None if value is None else FieldReader(self._name, [value], self._what).read_str()

    def read_int(self, least: int = 0, most: int = _MOST) -> int:
        """Read an integer between `least` and `most`, inclusive."""
        value = self.read_field()
        if type(value) is not int or not least <= value <= most:
            raise self.corruption_error(
                f"has a field with value {value!r:.40}, expected an integer from {least} to {most}"
            )
        return value

    def read_optional_int(self) -> int | None:
        value = self.read_field()
        return None if value is None else FieldReader(self._name, [value], self._what).read_int()

    def read_signed(self) -> int:
        return self.read_int(least=_LEAST)

    def read_time_us(self) -> int:
        """Read a time in microseconds since the Unix epoch, which may be negative."""
        return self.read_signed()

    def read_optional_time_us(self) -> int | None:
        value = self.read_field()
        return None if value is None else FieldReader(self._name, [value], self._what).read_signed()

    def read_cursor(self) -> Cursor:
        """Read the next two fields, a model version and a fencing token, as a Cursor."""
        return Cursor(self.read_int(), self.read_int())

    def read_optional_cursor(self) -> Cursor | None:
        """Read a [model version, fencing token] pair as a Cursor, or return None if the field is null."""
        value = self.read_field()
        return None if value is None else FieldReader(self._name, value, "cursor", 2).read_cursor()

    def read_nested(self, what: str, length: int | None = None) -> FieldReader:
        return FieldReader(self._name, self.read_field(), what, length)

    def read_optional_nested(self, what: str) -> FieldReader | None:
        value = self.read_field()
        return None if value is None else FieldReader(self._name, value, what)

    def read_entries(self, what: str, length: int | None) -> Iterator[FieldReader]:
        """Read a list of lists, each of which must have `length` fields unless that is None."""
        return (
            FieldReader(self._name, entry, what, length)
            for entry in self.read_nested(what)._remaining  # noqa: SLF001
        )

    def read_named_entries(
        self, what: str, length: int | None
    ) -> Iterator[tuple[str, FieldReader]]:
        """Yield (name, entry) for a list of entries that each start with a name. Names must strictly ascend."""
        last: str | None = None
        for entry in self.read_entries(what, length):
            name = entry.read_str()
            if last is not None and name <= last:
                raise self.corruption_error(
                    f"lists {what} {name!r} after {last!r}, but names must be sorted and unique"
                )
            last = name
            yield name, entry

    def read_ints_by_name(self, what: str) -> dict[str, int]:
        """Read a sorted list of [name, integer] pairs."""
        return {name: entry.read_int() for name, entry in self.read_named_entries(what, 2)}

    def read_field(self) -> object:
        """Read the next field without validating it."""
        try:
            return next(self._remaining)
        except StopIteration:
            raise self.corruption_error(f"ends after only {self.length} fields") from None

    def _take_typed[T](self, kind: type[T], expected: str) -> T:
        value = self.read_field()
        if not isinstance(value, kind):
            raise self.corruption_error(
                f"has a field of type {type(value).__name__}, expected {expected}"
            )
        return value
