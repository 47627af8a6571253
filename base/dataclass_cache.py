"""Cache the bytecode of the methods that `dataclasses` generates, as Python does for modules (ADR 0101).

`dataclasses` compiles up to six methods from text for each class, at every start of a program.
"""

from __future__ import annotations

import atexit
import dataclasses
import marshal
import os
import sys
import zlib
from contextlib import suppress
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import CodeType

# Several times the methods of all of Trilith's classes. A larger cache holds mostly outdated ones.
_MOST_METHODS = 10_000
# Python's bytecode version and a checksum.
_HEADER_BYTES = 8


class MethodCache:
    """Bytecode by source text. The text is the key, so an entry cannot be out of date."""

    def __init__(self, file: Path) -> None:
        """Read the cache. It starts empty if the file is missing, damaged or from another Python version."""
        self._file = file
        self._code: dict[str, CodeType] = {}
        with suppress(OSError):
            data = file.read_bytes()
            if data.startswith(_header(body := data[_HEADER_BYTES:])):
                self._code = marshal.loads(body)  # noqa: S302  # trusted like the .pyc files beside it
        if len(self._code) > _MOST_METHODS:
            self._code = {}
        self._saved = len(self._code)

    def run(self, source: Any, *namespaces: Any, **options: Any) -> None:
        """Do what the built-in `exec` does, but compile each text only once."""
        if isinstance(source, str):
            if source not in self._code:
                self._code[source] = compile(source, "<string>", "exec", dont_inherit=True)
            source = self._code[source]
        exec(source, *namespaces, **options)  # noqa: S102

    def save(self) -> None:
        """Write the cache if it has grown and its folder is writable."""
        if len(self._code) == self._saved or sys.dont_write_bytecode:
            return
        data, draft = marshal.dumps(self._code), self._file.with_suffix(f".{os.getpid()}")
        with suppress(OSError):
            try:
                draft.write_bytes(_header(data) + data)
                draft.replace(self._file)
            finally:
                draft.unlink(missing_ok=True)


def _header(data: bytes) -> bytes:
    return MAGIC_NUMBER + zlib.crc32(data).to_bytes(4)


def cache_dataclass_methods() -> None:
    """Make `dataclasses` use a cache next to this module's bytecode. Only Trilith's own commands call this."""
    cache = MethodCache(Path(cache_from_source(__file__)).with_suffix(".methods"))
    vars(dataclasses)["exec"] = cache.run  # takes precedence over the built-in, in that module only
    atexit.register(cache.save)
