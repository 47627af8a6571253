"""Read and validate the fields of decoded msgpack lists."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from trilith.base.errors import CorruptFileError
from trilith.ps.block.block import Cursor

if TYPE_CHECKING:
    from collections.abc import Iterator

T = TypeVar("T")

_LEAST = -(1 << 63)
_MOST = (1 << 63) - 1


class Fields:
    """A reader of one list's fields in order. Its methods raise CorruptFileError for invalid fields."""

    def __init__(self, name: str, found: object, what: str, length: int | None = None) -> None:
        self._name = name
        self._what = what
        if not isinstance(found, list) or (length is not None and len(found) != length):
            raise self.malformed(f"is not a list{'' if length is None else f' of {length}'}")
        self._left = iter(found)
        self.length = len(found)

    def malformed(self, how: str) -> CorruptFileError:
        """Build a CorruptFileError about this list. `how` describes the problem, such as "has no shards"."""
        return CorruptFileError(self._name, f"{self._what} {how}")

    def text(self) -> str:
        return self._take_typed(str, "a string")

    def octets(self) -> bytes:
        return self._take_typed(bytes, "bytes")

    def flag(self) -> bool:
        return self._take_typed(bool, "true or false")

    def optional_text(self) -> str | None:
        found = self.take()
        return None if found is None else Fields(self._name, [found], self._what).text()

    def integer(self, least: int = 0, most: int = _MOST) -> int:
        """Read an integer between `least` and `most`, inclusive."""
        found = self.take()
        if type(found) is not int or not least <= found <= most:
            raise self.malformed(
                f"has a field with value {found!r:.40}, expected an integer from {least} to {most}"
            )
        return found

    def optional_integer(self) -> int | None:
        found = self.take()
        return None if found is None else Fields(self._name, [found], self._what).integer()

    def signed(self) -> int:
        return self.integer(least=_LEAST)

    def time_us(self) -> int:
        """Read a time in microseconds since the Unix epoch, which may be negative."""
        return self.signed()

    def optional_time_us(self) -> int | None:
        found = self.take()
        return None if found is None else Fields(self._name, [found], self._what).signed()

    def cursor(self) -> Cursor:
        """Read the next two fields, a model version and a fencing token, as a Cursor."""
        return Cursor(self.integer(), self.integer())

    def optional_cursor(self) -> Cursor | None:
        """Read a [model version, fencing token] pair as a Cursor, or return None if the field is null."""
        found = self.take()
        return None if found is None else Fields(self._name, found, "cursor", 2).cursor()

    def inner(self, what: str, length: int | None = None) -> Fields:
        return Fields(self._name, self.take(), what, length)

    def optional_inner(self, what: str) -> Fields | None:
        found = self.take()
        return None if found is None else Fields(self._name, found, what)

    def entries(self, what: str, length: int | None) -> Iterator[Fields]:
        """Read a list of lists, each of which must have `length` fields unless that is None."""
        return (Fields(self._name, entry, what, length) for entry in self.inner(what)._left)  # noqa: SLF001

    def named(self, what: str, length: int | None) -> Iterator[tuple[str, Fields]]:
        """Yield (name, entry) for a list of entries that each start with a name. Names must strictly ascend."""
        last: str | None = None
        for entry in self.entries(what, length):
            name = entry.text()
            if last is not None and name <= last:
                raise self.malformed(
                    f"lists {what} {name!r} after {last!r}, but names must be sorted and unique"
                )
            last = name
            yield name, entry

    def numbers_by_name(self, what: str) -> dict[str, int]:
        """Read a sorted list of [name, integer] pairs."""
        return {name: entry.integer() for name, entry in self.named(what, 2)}

    def take(self) -> object:
        """Read the next field without validating it."""
        try:
            return next(self._left)
        except StopIteration:
            raise self.malformed(f"ends after only {self.length} fields") from None

    def _take_typed(self, kind: type[T], expected: str) -> T:
        found = self.take()
        if not isinstance(found, kind):
            raise self.malformed(f"has a field of type {type(found).__name__}, expected {expected}")
        return found
