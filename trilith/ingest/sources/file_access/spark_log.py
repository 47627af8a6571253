"""Select the files that Spark Structured Streaming has committed (docs/design/sources.md#sparks-commit-log)."""

from __future__ import annotations

import logging
import re
import threading
from collections import defaultdict
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

import msgspec
from fsspec.implementations.local import LocalFileSystem

from trilith.base.formatting import format_count
from trilith.base.redaction import redact_url
from trilith.ingest.errors import ListingError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

logger = logging.getLogger(__name__)

SPARK_LOG = "_spark_metadata"
# A log file is named after its batch. A compacted one also repeats the entries of all earlier batches.
_COMPACTED = ".compact"
_LOG_FILE = re.compile(r"[0-9]+(\.compact)?")
_VERSION_LINE = b"v1"
# The members of a file's metadata that change if the file is replaced, on the various file systems.
_STAMP_MEMBERS = ("size", "mtime", "created", "ETag", "etag", "last_modified")


class _Entry(msgspec.Struct):
    """A line of a log file. `path` is the URI under which Spark wrote a data file."""

    path: str
    action: str = "add"


class _LogFile(NamedTuple):
    """A file of the log. Its `stamp` changes if the output is deleted and written again."""

    batch: int
    name: str
    stamp: str


def find_spark_outputs(
    filesystem: Any, paths: Collection[str], listed_folder: str | None
) -> set[str]:
    """Return the folders with a commit log that contain any of these paths. The path of a folder ends with a slash.

    listed_folder: The folder of which `paths` are all the contents, or None if they match a pattern.
    """
    outputs = {path.partition(f"/{SPARK_LOG}/")[0] for path in paths if f"/{SPARK_LOG}/" in path}

    # A listing lacks the logs above its folder, and those behind a symbolic link, which only a local folder can have.
    folders = set() if listed_folder is None else {listed_folder.rstrip("/")}
    if listed_folder is None or isinstance(filesystem, LocalFileSystem):
        folders |= {path.rpartition("/")[0] for path in paths}
    candidates = {output for folder in folders for output in _possible_outputs(folder)}
    return outputs | {folder for folder in candidates - outputs if _has_log(filesystem, folder)}


def _possible_outputs(folder: str) -> Iterator[str]:
    """Yield a folder, and its parents for as long as it is a partition such as day=1/hour=2."""
    yield folder
    while "=" in folder.rpartition("/")[2]:
        folder = folder.rpartition("/")[0]
        yield folder


def _has_log(filesystem: Any, folder: str) -> bool:
    try:
        return bool(filesystem.isdir(f"{folder}/{SPARK_LOG}"))
    except PermissionError:  # permission to read a partition need not include its parent
        return False


def committed_files(filesystem: Any, paths: Iterable[str], outputs: Collection[str]) -> list[str]:
    """Return the paths without those that lie in one of `outputs`, and that its log does not commit.

    Raises ListingError if a log is incomplete or damaged.
    """
    kept = []
    names_by_output: dict[str, list[str]] = defaultdict(list)
    for path in paths:
        output = path.rpartition("/")[0]
        while output and output not in outputs:
            output = output.rpartition("/")[0]
        if output:
            names_by_output[output].append(path.removeprefix(output))
        else:
            kept.append(path)

    for output, names in names_by_output.items():
        kept += [output + name for name in _commit_log(filesystem, output).select(names)]
    return kept


class _CommitLog:
    """The log of one output folder. It reads each log file once, because followers poll it. Thread-safe."""

    def __init__(self, filesystem: Any, output: str) -> None:
        self._filesystem = filesystem
        self._output = output
        self._folder = f"{output}/{SPARK_LOG}"
        self._lock = threading.Lock()

        # The current log files, and the paths that they commit, by file name.
        self._entries: dict[_LogFile, list[_Entry]] = {}
        self._committed: dict[str, set[str]] = {}

        # The newest batch at the time when each uncommitted file was first seen. It is None before the first listing.
        self._first_seen: dict[str, int] | None = None
        self._reported: set[str] = set()

    def select(self, names: Sequence[str]) -> list[str]:
        """Return the committed files among `names`, such as /day=1/part-0.parquet, and report the others."""
        with self._lock:
            self._refresh()
            uncommitted = {name for name in names if not self._is_committed(name)}
            self._report(uncommitted)
        return [name for name in names if name not in uncommitted]

    def _is_committed(self, name: str) -> bool:
        # The log has absolute paths. Only their ends are compared, because the folder may have moved.
        namesakes = self._committed.get(name.rpartition("/")[2], ())
        return any(path.endswith(name) for path in namesakes)

    def _refresh(self) -> None:
        files = self._current_files()
        if files == list(self._entries):
            return
        self._entries = {file: self._entries.get(file) or self._read(file) for file in files}

        self._committed = {}
        for entries in self._entries.values():
            for entry in entries:
                path = "/" + unquote(entry.path)
                namesakes = self._committed.setdefault(path.rpartition("/")[2], set())
                if entry.action == "delete":
                    namesakes.discard(path)
                else:
                    namesakes.add(path)

    def _current_files(self) -> list[_LogFile]:
        """List the newest compacted log file and all later ones, in order. Raises ListingError if one is missing."""
        try:
            listing = self._filesystem.ls(self._folder, detail=True)
        except FileNotFoundError:  # S3 cannot list a folder that has only its marker
            listing = []

        by_batch: dict[int, _LogFile] = {}
        for info in sorted(listing, key=lambda info: info["name"]):
            name = info["name"].rpartition("/")[2]
            if _LOG_FILE.fullmatch(name):
                batch = int(name.removesuffix(_COMPACTED))
                stamp = repr([info.get(member) for member in _STAMP_MEMBERS])
                by_batch[batch] = _LogFile(batch, name, stamp)

        compacted = [file.batch for file in by_batch.values() if file.name.endswith(_COMPACTED)]
        batches = range(max(compacted, default=0), max(by_batch, default=-1) + 1)
        for batch in batches:
            if batch not in by_batch:
                raise self._error(f"lacks batch {batch}")
        return [by_batch[batch] for batch in batches]

    def _read(self, file: _LogFile) -> list[_Entry]:
        version, _, lines = self._filesystem.cat_file(f"{self._folder}/{file.name}").partition(
            b"\n"
        )
        if version.strip() != _VERSION_LINE:
            raise self._error(f"has a file {file.name} that does not start with the line v1")
        try:
            return msgspec.json.Decoder(_Entry).decode_lines(lines)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise self._error(f"has a damaged file {file.name} ({error})") from error

    def _error(self, problem: str) -> ListingError:
        return ListingError(
            redact_url(self._folder),
            0,
            f"Spark's commit log {problem}, so the committed files are unknown; restore the log, or copy the "
            f"data without {SPARK_LOG} to read all its files",
        )

    def _report(self, uncommitted: Collection[str]) -> None:
        """Warn once of each skipped file. After the first listing, wait until Spark has committed a batch without it."""
        newest = max((file.batch for file in self._entries), default=-1)
        is_first_listing = self._first_seen is None
        earlier = self._first_seen or {}
        self._first_seen = {name: earlier.get(name, newest) for name in uncommitted}

        overdue = {
            name for name, seen in self._first_seen.items() if is_first_listing or seen < newest
        }
        if unreported := overdue - self._reported:
            self._reported |= unreported
            logger.warning(
                "skipping %s that Spark has not committed in %s, such as %s. Failed and running tasks leave such "
                "files. If another program wrote them, move them out of that folder",
                format_count(len(unreported), "file"),
                redact_url(self._output),
                min(unreported).lstrip("/"),
            )


@cache
def _commit_log(filesystem: Any, output: str) -> _CommitLog:
    return _CommitLog(filesystem, output)
