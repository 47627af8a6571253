"""Finding and opening a source's files on any fsspec file system."""

from __future__ import annotations

import os
import re
import zlib
from bisect import bisect_right
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from glob import glob
from io import BytesIO
from itertools import takewhile
from operator import eq
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any, BinaryIO, Literal, NoReturn, cast

import fsspec
import pyarrow as pa
from fsspec.implementations.local import LocalFileSystem
from fsspec.implementations.memory import MemoryFileSystem

from trilith.base.redaction import redact_text, redact_url, url_secrets
from trilith.ingest.errors import ListingError, MovedError, SourceError, SourceSpecError
from trilith.ingest.sources.file_access.spark_log import (
    SPARK_LOG,
    committed_files,
    find_spark_outputs,
)
from trilith.ingest.sources.file_access.table_logs import find_enclosing_tables, find_tables_by_log

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ingest.sources.file_access.digest import ContentDigest
    from trilith.ingest.stream.skimming import Skim

    Codec = Literal["gzip", "zstd"]

_MOST_BOOKMARKS = 64
_GLOB_SIGNS = frozenset("*?[")
# The hidden, temporary and marker names of Spark, Hadoop, Beam, Flink, Flume and Kafka Connect.
# A name such as _day=1 is a partition.
_WORKING_NAME = re.compile(
    r"(\.|beam-temp-|temp-beam-).*|_[^=]*|[^=]*\.(tmp|inprogress)|.*(\._COPYING_|_\$folder\$)|\+tmp"
)
_CODEC_OF_SUFFIX: dict[str, Codec] = {".gz": "gzip", ".zst": "zstd"}
_CRC32C_POLYNOMIAL = 0x82F63B78  # with its bits reversed
# TFRecord rotates each checksum right by 15 bits, and adds this number.
_CRC_MASK_DELTA = 0xA282EAD8
# The errors that fsspec, its back ends and the decompressors raise for unreadable data.
READ_ERRORS = (OSError, EOFError, zlib.error, pa.ArrowException, ValueError)


class Bookmarks:
    """The byte positions of some records in a followed text file, which let a reader seek to a record.

    Bookmarks stay valid as long as the file is only appended to. Not thread-safe.
    """

    def __init__(self) -> None:
        # Pairs of record number and byte position, ascending.
        self._marks: list[tuple[int, int]] = []

    def add(self, ordinal: int, byte: int) -> None:
        """Record that record number `ordinal` starts at this byte."""
        marks = self._marks
        if marks and ordinal <= marks[-1][0]:
            return
        marks.append((ordinal, byte))
        if len(marks) > _MOST_BOOKMARKS:
            # Thin out the older marks only, because readers resume near their last position.
            del marks[: _MOST_BOOKMARKS // 2 : 2]

    def last_at_or_before(self, ordinal: int) -> tuple[int, int]:
        """Return the record number and byte position of the last bookmark at or before a record."""
        # No byte position is as large, so the search ends after any bookmark of `ordinal` itself.
        place = bisect_right(self._marks, (ordinal, 1 << 62))
        return self._marks[place - 1] if place else (0, 0)


@dataclass(frozen=True, slots=True)
class DataFile:
    """One file of a source, which is one partition of its stream.

    partition: The name relative to the opened folder, so that saved offsets stay valid when the data moves.
    path: The path within its file system.
    bookmarks: Known byte positions of records. Set only if readers wait for new records, as in `tail -f`.
    skim: Lets the reader defer columns. A wrapper that needs their values must clear it.
    digest: Gets the bytes that are read.
    trained_records: The number of first records that the model had trained on when it resumed.
    """

    partition: str
    path: str
    filesystem: Any
    bookmarks: Bookmarks | None = field(default=None, kw_only=True, compare=False)
    skim: Skim | None = field(default=None, kw_only=True, compare=False)
    digest: ContentDigest | None = field(default=None, kw_only=True, compare=False)
    trained_records: int = field(default=0, kw_only=True, compare=False)

    def __str__(self) -> str:
        return _escape_surrogates(self.path)

    def complete(self, rows: pa.RecordBatch) -> pa.RecordBatch:
        """Return rows of this file with any deferred columns."""
        return rows if self.skim is None else self.skim.complete(rows)

    @property
    def suffixes(self) -> list[str]:
        """The name's suffixes in lower case, such as ['.csv', '.gz']."""
        name = self.path.rpartition("/")[2].lstrip(".").lower()
        return [f".{part}" for part in name.split(".")[1:]]

    @property
    def codec(self) -> Codec | None:
        """The compression that the file name's suffix indicates: gzip, zstd or None."""
        return _CODEC_OF_SUFFIX.get(self.suffixes[-1]) if self.suffixes else None

    @property
    def format_suffix(self) -> str:
        """The format suffix, such as ".csv" for "a.csv.gz", "a.csv.1" or "a.csv-0-of-9". It may be empty."""
        # Strip shard numbers and dates from each suffix, and ignore the suffixes of compression and log rotation.
        bare = [re.sub(r"(-of)?[-_]\d.*", "", suffix) for suffix in self.suffixes]
        formats = [end for end in bare if end not in _CODEC_OF_SUFFIX and not end[1:].isdecimal()]
        return formats[-1] if formats else ""

    def open(self) -> BinaryIO:
        """Open the file for seekable binary reading. Raises SourceError, or MovedError if it is gone."""
        try:
            if isinstance(self.filesystem, LocalFileSystem):
                # fsspec's wrapper costs as much as reading a small file.
                return open(self.path, "rb")  # noqa: PTH123
            if isinstance(self.filesystem, MemoryFileSystem):
                # Its open() gives all readers of a file the same object, and so the same position.
                return BytesIO(self.filesystem.cat_file(self.path))
            return cast("BinaryIO", self.filesystem.open(self.path, "rb"))
        except FileNotFoundError as error:
            raise MovedError(
                self.partition,
                0,
                f"{self} is gone (moved or deleted), so its remaining records cannot be read",
            ) from error
        except Exception as error:
            # Clients of object stores raise errors of many kinds.
            reported = redact_text(str(error), *url_secrets(self.path))
            raise SourceError(
                self.partition,
                0,
                f"cannot open {self}: {reported}; check the path and the permissions",
            ) from error

    def find_sibling(self, name: str) -> DataFile | None:
        """Return the plain or compressed file called `name` in the same folder, or None."""
        for spelling in (name, *(name + suffix for suffix in _CODEC_OF_SUFFIX)):
            path = str(PurePosixPath(self.path).with_name(spelling))
            if self.filesystem.isfile(path):
                return DataFile(_escape_surrogates(spelling), path, self.filesystem)
        return None


def find_files(url: str) -> Sequence[DataFile]:
    """Return the files of a path, folder or glob, sorted by name.

    `url` is anything that fsspec opens, such as a local path or s3://. It is a pattern if it contains *, ? or
    [ and nothing exists under that exact name. Temporary and marker files, and files that Spark has not committed,
    are ignored unless `url` names them.
    Raises SourceSpecError for an unsupported URL, and SourceError if no file is found.
    """
    filesystem, root = resolve_filesystem(url)
    try:
        return _list_data_files(url, filesystem, root)
    except SourceError, SourceSpecError:
        raise
    except Exception as error:
        # Object store clients raise many kinds of errors, which may contain the URL.
        if isinstance(filesystem, LocalFileSystem) and not isinstance(error, OSError):
            raise
        reported = redact_text(f"{type(error).__name__}: {error}", *url_secrets(url))
        raise ListingError(
            _display_url(url),
            0,
            f"the files cannot be listed: {reported}; check the path, the network and the credentials",
        ) from None


def is_local(file: DataFile) -> bool:
    """Return whether a file is on the local file system, where polling is cheap."""
    return isinstance(file.filesystem, LocalFileSystem)


def is_tfrecord(head: bytes) -> bool:
    """Return whether bytes begin like a TFRecord, with a length and its masked CRC-32C."""
    crc = int.from_bytes(head[:8], "little") ^ 0xFFFFFFFF
    for _ in range(64):  # each bit of the length
        crc = (crc >> 1) ^ ((crc & 1) * _CRC32C_POLYNOMIAL)
    crc ^= 0xFFFFFFFF

    masked = ((crc >> 15 | crc << 17) + _CRC_MASK_DELTA) & 0xFFFFFFFF
    return head[8:12] == masked.to_bytes(4, "little")


def would_include(url: str, file: Path) -> bool:
    """Return whether find_files(url) would include a local file if it existed."""
    filesystem, root = resolve_filesystem(url)
    if not isinstance(filesystem, LocalFileSystem):
        return False

    path = Path(os.path.normpath(file.absolute()))
    source = Path(os.path.normpath(root))
    if source.is_dir():
        return source in path.parents and _is_finished(str(path), str(source))
    if source.exists() or not _GLOB_SIGNS & set(root):
        return path == source
    # In fnmatch, a star also matches slashes.
    is_as_deep = "**" in root or len(path.parts) == len(source.parts)
    return (
        is_as_deep and fnmatchcase(str(path), str(source)) and _is_finished(str(path), str(source))
    )


def _list_data_files(url: str, filesystem: Any, root: str) -> Sequence[DataFile]:
    if not isinstance(filesystem, LocalFileSystem):
        filesystem.invalidate_cache()  # other processes write there

    # Each branch finds the candidate `paths`, and the folder `base` to which partition names are relative.
    spark_outputs: set[str] = set()
    if filesystem.isdir(root):
        base = root
        entries = filesystem.find(root, withdirs=True, detail=True)
        paths = [path for path, info in entries.items() if info["type"] != "directory"]
        if tables := find_tables_by_log(paths):
            _reject_lake_tables(url, filesystem, root, tables)
        # Spark's log is an empty folder until the first commit.
        folders = [f"{path}/" for path, info in entries.items() if info["type"] == "directory"]
        spark_outputs = find_spark_outputs(filesystem, [*paths, *folders], listed_folder=root)
        empty_message = "this folder holds no files; wait for the data, or point to another folder"
    elif filesystem.isfile(root):
        base = root.rpartition("/")[0]
        paths = [root]
        empty_message = ""
    elif _GLOB_SIGNS & set(root):
        base, paths = _expand_glob(filesystem, root)
        if tables := find_enclosing_tables(filesystem, paths):
            _reject_lake_tables(url, filesystem, root, tables)
        spark_outputs = find_spark_outputs(filesystem, paths, listed_folder=None)
        empty_message = "no file matches this pattern; check the path, or quote it in the shell"
    else:
        raise SourceError(_display_url(url), 0, "no such file or folder; check the path")

    finished = [path for path in paths if _is_finished(path, root)]
    if not finished:
        if paths:
            empty_message += (
                f" (temporary and marker files such as {_display_url(paths[0])} are ignored)"
            )
        raise SourceError(_display_url(url), 0, empty_message)

    if spark_outputs:
        finished = committed_files(filesystem, finished, spark_outputs)
    if not finished:
        reason = f"Spark has committed none of these files in {SPARK_LOG}; wait for its next batch"
        raise SourceError(_display_url(url), 0, reason)
    return [
        DataFile(_escape_surrogates(_relative_path(path, base)), path, filesystem)
        for path in sorted(finished)
    ]


def _reject_lake_tables(
    url: str, filesystem: Any, root: str, tables: Mapping[str, str]
) -> NoReturn:
    folder, kind = next(iter(tables.items()))
    if folder == root.rstrip("/"):
        raise SourceSpecError(
            f"{_display_url(url)} is {kind}, whose log determines which files are current; read it in a job "
            "with source.format: parquet"
        )
    if not isinstance(filesystem, LocalFileSystem):
        folder = filesystem.unstrip_protocol(folder)
    raise SourceSpecError(
        f"{_display_url(url)} includes {_display_url(folder)}, which is {kind} whose log determines which files are "
        "current. Set source.path to that folder"
    )


def resolve_filesystem(url: str) -> tuple[Any, str]:
    """Return a URL's file system and the path within it."""
    if "://" not in url.removeprefix("file://") and not url.startswith("memory:"):
        # A local path may contain any character, but fsspec would read "a::b" as chained URLs.
        return fsspec.filesystem("file"), str(Path(url.removeprefix("file://")).absolute())
    try:
        filesystem, root = fsspec.core.url_to_fs(url)
    except Exception as error:
        # File system clients raise many kinds of errors. The HDFS client, for example, may lack Java.
        reported = redact_text(str(error), *url_secrets(url)).partition("\n")[0]
        raise SourceSpecError(f"cannot open {redact_url(url)}: {reported}") from error
    return filesystem, root


def _expand_glob(filesystem: Any, pattern: str) -> tuple[str, list[str]]:
    """Return the folder in which a pattern's wildcards begin, and the paths of the matching files."""
    prefix = pattern[: min(pattern.index(sign) for sign in _GLOB_SIGNS if sign in pattern)]
    if not isinstance(filesystem, LocalFileSystem):
        paths = [path for path in filesystem.glob(pattern) if filesystem.isfile(path)]
        return prefix.rpartition("/")[0], paths

    # Folders that exist under their literal name are not treated as patterns.
    base, *rest = PurePosixPath(pattern).parts
    while len(rest) > 1 and Path(base, rest[0]).exists():
        base = str(Path(base, rest.pop(0)))
    # Path.glob rejects "a**b", which is harmless here.
    names = glob(str(PurePosixPath(*rest)), root_dir=base, recursive=True)  # noqa: PTH207
    paths = [str(PurePosixPath(base, name)) for name in names]
    return base, [path for path in paths if Path(path).is_file()]


def _relative_path(path: str, base: str) -> str:
    return redact_url(path).removeprefix(redact_url(base)).lstrip("/")


def _display_url(url: str) -> str:
    return _escape_surrogates(redact_url(url))


def _escape_surrogates(name: str) -> str:
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")


def _is_finished(path: str, root: str) -> bool:
    """Return whether a path has no temporary or marker name below the part that it shares with `root`.

    Such a name is allowed if it matches a part of `root` that itself looks like one. For example, logs/_day1/a.csv
    is finished for the pattern logs/_day*/*.csv, but not for logs/*/*.csv.
    """
    names = path.split("/")
    patterns = root.split("/")
    n_shared = sum(takewhile(bool, map(eq, names, patterns, strict=False)))

    for name in filter(_WORKING_NAME.fullmatch, names[n_shared:]):
        explicit_patterns = filter(_WORKING_NAME.fullmatch, patterns[n_shared:])
        if not any(fnmatchcase(name, pattern) for pattern in explicit_patterns):
            return False
    return True
