"""The files of a source: finding and opening them, on any file system of fsspec."""

from __future__ import annotations

import os
import zlib
from bisect import bisect_right
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from glob import glob
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, NoReturn, cast

import fsspec
import pyarrow as pa
from fsspec.implementations.local import LocalFileSystem

from trilith.base.redaction import printable_url, redacted, secrets_of
from trilith.ingest.errors import MovedError, SourceError, SourceSpecError
from trilith.ingest.sources.table_logs import tables_among, tables_around

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    Codec = Literal["gzip", "zstd"]

_MOST_BOOKMARKS = 64
_GLOB_SIGNS = frozenset("*?[")
_CODEC_OF_SUFFIX: dict[str, Codec] = {".gz": "gzip", ".zst": "zstd"}
# What fsspec, its back ends and the decompressors raise when bytes cannot be read.
READ_ERRORS = (OSError, EOFError, zlib.error, pa.ArrowException, ValueError)


class ListingError(SourceError):
    """Nobody can say at present which files there are."""


class Bookmarks:
    """Where records of a followed text file begin, so that reading it again need not count them anew.

    For one thread at a time. Any bookmark holds for as long as the file is only appended to.
    """

    def __init__(self) -> None:
        # Of a record, its ordinal and its first byte; ascending.
        self._marks: list[tuple[int, int]] = []

    def add(self, ordinal: int, byte: int) -> None:
        """Record `ordinal` begins at this byte of the file."""
        marks = self._marks
        if marks and ordinal <= marks[-1][0]:
            return
        marks.append((ordinal, byte))
        if len(marks) > _MOST_BOOKMARKS:
            # The latest stay close together: whoever reads on begins a little before where it stood.
            del marks[: _MOST_BOOKMARKS // 2 : 2]

    def before(self, ordinal: int) -> tuple[int, int]:
        """The last bookmark at or before a record: its ordinal and its first byte."""
        place = bisect_right(self._marks, (ordinal, 1 << 62))
        return self._marks[place - 1] if place else (0, 0)


@dataclass(frozen=True, slots=True)
class DataFile:
    """One file of a source, which is one partition of its stream.

    partition: the file's name relative to the folder that was opened, so that positions stay valid
    when the data moves. path: the file's path within its file system. bookmarks: of a file that is
    followed: whoever reads it does not stop at its present end; None: of one that is read once.
    """

    partition: str
    path: str
    filesystem: Any
    bookmarks: Bookmarks | None = field(default=None, kw_only=True, compare=False)

    def __str__(self) -> str:
        """The path, as it can be shown."""
        return _printable(self.path)

    @property
    def suffixes(self) -> list[str]:
        """The name's suffixes in lower case: ['.csv', '.gz']."""
        name = self.path.rpartition("/")[2].lstrip(".").lower()
        return [f".{part}" for part in name.split(".")[1:]]

    @property
    def codec(self) -> Codec | None:
        """The compression that the suffix of the name says: gzip, zstd or None."""
        return _CODEC_OF_SUFFIX.get(self.suffixes[-1]) if self.suffixes else None

    @property
    def kind(self) -> str:
        """The suffix that tells the kind of a file: .csv of "day-1.csv.gz" and "day.csv.1"; empty: none does."""
        telling = [
            suffix
            for suffix in self.suffixes
            if suffix not in _CODEC_OF_SUFFIX and not suffix[1:].isdecimal()
        ]
        return telling[-1] if telling else ""

    def open(self) -> BinaryIO:
        """The raw bytes, seekable. Raises SourceError if the file cannot be opened; MovedError: it is gone."""
        try:
            if isinstance(self.filesystem, LocalFileSystem):
                # Its wrapper takes as long as a small file does to be read.
                return open(self.path, "rb")  # noqa: PTH123
            return cast("BinaryIO", self.filesystem.open(self.path, "rb"))
        except FileNotFoundError as error:
            raise MovedError(
                self.partition, 0, f"{self} is gone; what was left of it is lost"
            ) from error
        except Exception as error:
            # Clients of object stores raise errors of many kinds.
            told = redacted(str(error), *secrets_of(self.path))
            raise SourceError(
                self.partition, 0, f"cannot open {self}: {told}; check the path and the permissions"
            ) from error

    def beside(self, name: str) -> DataFile | None:
        """The file called name in the same folder, plain or compressed; None if there is none."""
        for found in (name, *(name + suffix for suffix in _CODEC_OF_SUFFIX)):
            path = str(PurePosixPath(self.path).with_name(found))
            if self.filesystem.isfile(path):
                return DataFile(_printable(found), path, self.filesystem)
        return None


def find_files(url: str) -> Sequence[DataFile]:
    """The files of a path, a folder or a glob, sorted by name; at least one.

    url: anything fsspec opens (a local path, file://, memory://, s3://). What exists under exactly this
    name is meant, whatever signs are in it; else *, ? and [ make a pattern. In a folder, files and
    folders whose name begins with a dot or an underscore are ignored, as is usual in data lakes.
    Raises SourceSpecError for a URL that fsspec does not know, and SourceError if no file is found.
    """
    filesystem, root = located(url)
    try:
        return _listed(url, filesystem, root)
    except (SourceError, SourceSpecError):
        raise
    except Exception as error:
        # Clients of object stores raise errors of many kinds, with the URL in them.
        if isinstance(filesystem, LocalFileSystem) and not isinstance(error, OSError):
            raise
        told = redacted(f"{type(error).__name__}: {error}", *secrets_of(url))
        raise ListingError(
            _shown(url),
            0,
            f"cannot be listed: {told}; check the path, the network and the credentials",
        ) from None


def is_local(file: DataFile) -> bool:
    """Whether a file is of this machine, which can be asked about it at any time."""
    return isinstance(file.filesystem, LocalFileSystem)


def would_find(url: str, file: Path) -> bool:
    """Whether find_files(url) would take a local file for data, if it were there."""
    filesystem, root = located(url)
    if not isinstance(filesystem, LocalFileSystem):
        return False
    path, own = (Path(os.path.normpath(one)) for one in (file.absolute(), root))
    if own.is_dir():
        return own in path.parents and not _hidden(str(path), str(own))
    if own.exists() or not _GLOB_SIGNS & set(root):
        return path == own
    # A star of fnmatch matches slashes as well.
    is_as_deep = "**" in root or len(path.parts) == len(own.parts)
    return is_as_deep and fnmatchcase(str(path), str(own))


def _listed(url: str, filesystem: Any, root: str) -> Sequence[DataFile]:
    if not isinstance(filesystem, LocalFileSystem):
        filesystem.invalidate_cache()  # others write there
    if filesystem.isdir(root):
        base = root
        found = filesystem.find(root)
        if tables := tables_among(found):
            _refuse_tables(url, filesystem, root, tables)
        paths = [path for path in found if not _hidden(path, root)]
        nothing = "this folder holds no files; wait for the data, or point to another folder"
    elif filesystem.isfile(root):
        base = root.rpartition("/")[0]
        paths = [root]
        nothing = ""
    elif _GLOB_SIGNS & set(root):
        base, paths = _matches(filesystem, root)
        if tables := tables_around(filesystem, paths):
            _refuse_tables(url, filesystem, root, tables)
        nothing = "no file matches this pattern; check the path, or quote it in the shell"
    else:
        raise SourceError(_shown(url), 0, "no such file or folder; check the path")
    if not paths:
        raise SourceError(_shown(url), 0, nothing)
    return [DataFile(_printable(_relative(path, base)), path, filesystem) for path in sorted(paths)]


def _refuse_tables(url: str, filesystem: Any, root: str, tables: Mapping[str, str]) -> NoReturn:
    """Raise SourceSpecError: what lies in the folder of a table is more than its records."""
    folder, kind = next(iter(tables.items()))
    if folder == root.rstrip("/"):
        raise SourceSpecError(
            f"{_shown(url)} is {kind}, whose log says which of its files count: only a job reads it, with source.format: "
            "parquet"
        )
    if not isinstance(filesystem, LocalFileSystem):
        folder = filesystem.unstrip_protocol(folder)
    raise SourceSpecError(
        f"{_shown(url)} takes in {_shown(folder)}, which is {kind}: its log says which of its files count. Set source.path "
        "to that folder"
    )


def located(url: str) -> tuple[Any, str]:
    """The file system of a URL, and the path in it."""
    if "://" not in url.removeprefix("file://") and not url.startswith("memory:"):
        # A local path may hold any sign; fsspec would take "a::b" for a chain of URLs.
        return fsspec.filesystem("file"), str(Path(url.removeprefix("file://")).absolute())
    try:
        filesystem, root = fsspec.core.url_to_fs(url)
    except Exception as error:
        # Clients of other systems raise errors of many kinds: that of HDFS lacks Java.
        told = redacted(str(error), *secrets_of(url)).partition("\n")[0]
        raise SourceSpecError(f"cannot open {printable_url(url)}: {told}") from error
    return filesystem, root


def _matches(filesystem: Any, pattern: str) -> tuple[str, list[str]]:
    """The folder from which a pattern starts, and the files that match."""
    prefix = pattern[: min(pattern.index(sign) for sign in _GLOB_SIGNS if sign in pattern)]
    if not isinstance(filesystem, LocalFileSystem):
        paths = [path for path in filesystem.glob(pattern) if filesystem.isfile(path)]
        return prefix.rpartition("/")[0], paths
    # Folders that exist under the very name are no part of the pattern.
    base, *rest = PurePosixPath(pattern).parts
    while len(rest) > 1 and Path(base, rest[0]).exists():
        base = str(Path(base, rest.pop(0)))
    # Path.glob refuses "a**b", which is harmless here.
    found = glob(str(PurePosixPath(*rest)), root_dir=base, recursive=True)  # noqa: PTH207
    paths = [str(PurePosixPath(base, name)) for name in found]
    return base, [path for path in paths if Path(path).is_file()]


def _relative(path: str, base: str) -> str:
    return printable_url(path).removeprefix(printable_url(base)).lstrip("/")


def _shown(url: str) -> str:
    """A URL for people: without its secrets."""
    return _printable(printable_url(url))


def _printable(name: str) -> str:
    """A name of any bytes as text that can be stored and shown."""
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def _hidden(path: str, root: str) -> bool:
    return any(part.startswith((".", "_")) for part in PurePosixPath(_relative(path, root)).parts)
