"""A checkpoint store at an fsspec URL, such as S3, memory:// or a network file system.

Object stores write files atomically. Elsewhere, a file is written under a temporary name and moved. See
ps.store.backends.creation for exclusive creation.

A call that timed out may still take effect, which is harmless because names are never reused for other
contents. Use a bucket lifecycle rule to abort the multipart uploads of killed processes.
"""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import groupby
from typing import TYPE_CHECKING, Any

from trilith.base.errors import FileMissingError, StoreUnavailableError
from trilith.ps.store.backends.creation import ExclusiveCreation
from trilith.ps.store.backends.filesystem import BoundedFilesystem, http_status
from trilith.ps.store.location import (
    UNFINISHED,
    FileInfo,
    Location,
    is_orphaned_temp_file,
    release_temporary_name,
    split_safe_name,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from trilith.ps.store.location import Buffer, FileWriter, Listing

# Smaller files are uploaded in one request, and larger ones in parts of this size (at most 10,000 parts, or
# 320 GB).
_PART_BYTES = 32 << 20
# A smaller file is read with one request.
_SMALL_BYTES = 8 << 20
# S3 bills a listing like this many requests for a size.
_SIZES_PER_LISTING = 12
_RANGE_NOT_SATISFIABLE = 416
# So many concurrent requests take about as long as one.
_THREADS = 16
# Makes exclusive creation atomic in a memory:// store, which only this process sees.
_MEMORY_LOCK = threading.Lock()


class RemoteLocation(Location):
    """A store in a folder or bucket prefix at an fsspec URL. Raises SpecError for an invalid URL."""

    is_local = False

    def __init__(self, url: str, *, deadline_s: float) -> None:
        self._remote = BoundedFilesystem(url, deadline_s=deadline_s)
        self._creation = ExclusiveCreation(self._remote)
        self.url = self._remote.url

    def read(self, name: str) -> bytes:
        path = self._full_path(name)
        remote = self._remote
        data = remote.call(name, "read", lambda: self._read_range(path, 0, _SMALL_BYTES))
        if len(data) < _SMALL_BYTES:
            return data
        # The file may be larger. Its size sets the timeout, and it is read from the start again, because it may have
        # been replaced meanwhile.
        return remote.call(name, "read", lambda: bytes(remote.fs.cat_file(path)), self.size(name))

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        path = self._full_path(name)
        return self._remote.call(name, "read", lambda: self._read_range(path, offset, size), size)

    def size(self, name: str) -> int:
        path = self._full_path(name)
        return self._remote.call(name, "read", lambda: self._file_size(path))

    def sizes(self, names: Collection[str]) -> dict[str, int]:
        """Return the sizes of files by name. One listing replaces the requests for many files in the same folder."""
        listed: dict[str, int] = {}
        for folder, group in groupby(sorted(names), lambda name: name.rpartition("/")[0]):
            first, *others = group
            # The listing starts after `first`, whose size is requested below, like that of any other unlisted name.
            if folder and len(others) >= _SIZES_PER_LISTING:
                listed |= {info.name: info.size for info in self.list_after(folder, first)}
        unlisted = [name for name in names if name not in listed]
        listed |= zip(unlisted, self._map_concurrently(self.size, unlisted), strict=True)
        return {name: listed[name] for name in names}

    def _map_concurrently[R](self, call: Callable[[str], R], names: Collection[str]) -> list[R]:
        if len(names) < 2 or self._remote.in_memory:
            return [call(name) for name in names]
        with ThreadPoolExecutor(_THREADS, thread_name_prefix="store") as threads:
            return list(threads.map(call, names))

    def _file_size(self, path: str) -> int:
        self._remote.fs.invalidate_cache(path)
        info = self._remote.fs.info(path)
        if info["type"] != "file":
            raise FileNotFoundError(path)
        return int(info["size"])

    def _read_range(self, path: str, offset: int, size: int) -> bytes:
        """Read a range, and request the file's size only if the store rejects the range."""
        fs = self._remote.fs
        fs.invalidate_cache(path)
        try:
            if size > 0:
                return bytes(fs.cat_file(path, start=offset, end=offset + size))
        except FileNotFoundError:
            raise
        # Each client has its own error for a range beyond the file's end, and only that of S3 can be recognized. With
        # other clients, any error leads to the second attempt below, which raises again if the error persists.
        except Exception as error:
            if self._remote.is_s3 and http_status(error) != _RANGE_NOT_SATISFIABLE:
                raise

        # The range is empty or was rejected, so limit it to the file. This also raises if the file is missing.
        end = min(offset + size, self._file_size(path))
        return bytes(fs.cat_file(path, start=offset, end=end)) if end > offset else b""

    def create(self, name: str, data: bytes) -> bool:
        path = self._full_path(name)
        remote = self._remote
        if not remote.in_memory:
            return self._creation.create(name, path, data)

        def put_if_absent() -> bool:
            with _MEMORY_LOCK:
                if remote.exists(path):
                    return False
                remote.put(path, data)
                return True

        return remote.call(name, "written", put_if_absent)

    @contextmanager
    def writer(self, name: str) -> Iterator[FileWriter]:
        out = _Upload(self._remote, name, self._full_path(name))
        try:
            yield out
            out.finish()
        except BaseException:
            out.abort()
            raise

    def is_within(self, other: Location) -> bool:
        """Return whether this location's path is inside `other`, without checking for any other store."""
        if not isinstance(other, RemoteLocation):
            return False
        inner = self._remote
        outer = other._remote  # noqa: SLF001  # of the same class
        is_same_filesystem = type(inner.fs) is type(outer.fs)
        return is_same_filesystem and f"{inner.root}/".startswith(f"{outer.root}/")

    def list(self, folder: str = "") -> Listing:
        return [info for info in self._list_files(folder) if UNFINISHED not in info.name]

    def list_after(self, folder: str, name: str) -> Listing:
        remote = self._remote
        # For the root "bucket/a/b", the key of each file is "a/b/" and then its name.
        bucket, _, prefix = f"{remote.root}/".partition("/")
        # S3's directory buckets cannot start a listing at a name.
        if not remote.is_s3 or bucket.endswith("--x-s3"):
            return super().list_after(folder, name)
        query = {
            "Bucket": bucket,
            "Prefix": self._full_path(folder).removeprefix(f"{bucket}/") + "/",
        }
        if name:  # SeaweedFS returns the keys of other folders if StartAfter is the parent folder
            query["StartAfter"] = prefix + name

        def list_pages() -> Listing:
            files: Listing = []
            while True:
                try:
                    page = remote.fs.call_s3("list_objects_v2", **query)
                except FileNotFoundError:
                    return []
                for entry in page.get("Contents", ()):
                    files.append(FileInfo(entry["Key"].removeprefix(prefix), entry["Size"]))
                if not page.get("IsTruncated"):
                    return files
                query["ContinuationToken"] = page["NextContinuationToken"]

        listed = sorted(remote.call(folder, "listed", list_pages), key=lambda info: info.name)
        return [info for info in listed if info.name > name and UNFINISHED not in info.name]

    def list_unfinished(self) -> Listing:
        if self._remote.has_atomic_put:
            return []
        return [info for info in self._list_files("") if is_orphaned_temp_file(info.name)]

    def delete(self, names: Iterable[str]) -> None:
        paths = {name: self._full_path(name) for name in names}

        def delete_file(name: str) -> None:
            def remove() -> None:
                try:
                    self._remote.fs.rm_file(paths[name])
                except FileNotFoundError:
                    return

            self._remote.call(name, "deleted", remove)

        self._map_concurrently(delete_file, paths)

    def explain_why_empty(self) -> str:
        remote = self._remote
        if remote.in_memory:
            return "this process's in-memory store is empty, and another process's cannot be read"
        bucket = remote.root.partition("/")[0]
        if not remote.has_atomic_put or not bucket:
            return "the location contains no files"
        try:
            exists = remote.call(".", "listed", lambda: remote.exists(bucket))
        except StoreUnavailableError as error:
            return f"these credentials cannot list any files there ({error})"
        if exists:
            return f"bucket {bucket} has no files at this path that these credentials can list"
        return f"bucket {bucket} does not exist or is not visible with these credentials"

    def _full_path(self, name: str) -> str:
        return "/".join([self._remote.root, *split_safe_name(name)])

    def _list_files(self, folder: str) -> Listing:
        start = self._full_path(folder) if folder else self._remote.root
        fs = self._remote.fs

        def find_files() -> dict[str, dict[str, Any]]:
            fs.invalidate_cache(start)
            try:
                details: dict[str, dict[str, Any]] = fs.find(start, detail=True)
            except FileNotFoundError:
                return {}
            return details

        prefix = self._remote.root + "/"
        files = []
        for path, info in self._remote.call(folder or ".", "listed", find_files).items():
            if info["type"] == "file" and path.startswith(prefix):
                name = path.removeprefix(prefix)
                files.append(FileInfo(name, int(info["size"] or 0)))
        return sorted(files, key=lambda info: info.name)


class _Upload:
    """A file upload that is buffered while it is small, and sent in parts once it is large.

    The file becomes visible in finish(), in one of three ways:
    - If no part has been sent, `_file` is None, and one put() writes the whole file.
    - On an object store, `_file` is a multipart upload, which is committed.
    - Elsewhere, `_file` is open at `_temporary_name`, and is moved into place.
    """

    def __init__(self, remote: BoundedFilesystem, name: str, path: str) -> None:
        self._remote = remote
        self._name = name
        self._path = path
        self._pieces: list[bytes] = []
        self._buffered_bytes = 0
        self._file: Any = None
        # The temporary name, if the store cannot write a file atomically.
        self._temporary_name: str | None = None

    def write(self, data: Buffer) -> None:
        self._pieces.append(bytes(data))
        self._buffered_bytes += len(self._pieces[-1])
        # A memory:// store needs no parts.
        if self._buffered_bytes >= _PART_BYTES and not self._remote.in_memory:
            self._upload_buffered()

    def finish(self) -> None:
        remote = self._remote
        path = self._path
        if self._file is None:
            data = b"".join(self._pieces)
            remote.call(self._name, "written", lambda: remote.put(path, data), len(data))
            return
        self._upload_buffered()

        def commit() -> None:
            self._file.close()
            if self._temporary_name is None:
                self._file.commit()
            else:
                remote.fs.mv(self._temporary_name, path)

        # Closing the file may send one last part.
        remote.call(self._name, "written", commit, size=_PART_BYTES)
        release_temporary_name(self._temporary_name or "")

    def abort(self) -> None:
        """Discard the upload, ignoring errors so that they do not hide the original one."""
        if self._file is None:
            return

        def discard() -> None:
            if self._temporary_name is None:
                self._discard()
            else:
                self._file.close()
                self._remote.fs.rm_file(self._temporary_name)

        try:
            self._remote.call(self._name, "discarded", discard)
        except StoreUnavailableError, FileMissingError:
            return
        finally:
            release_temporary_name(self._temporary_name or "")

    def _discard(self) -> None:
        """Abort the multipart upload."""
        file = self._file
        self._file = None
        # Otherwise the garbage collector would complete the upload.
        file.closed = True
        file.discard()

    def _upload_buffered(self) -> None:
        remote = self._remote
        path = self._path
        data = b"".join(self._pieces)
        self._pieces = []
        self._buffered_bytes = 0

        def upload_part() -> None:
            is_first = self._file is None
            if is_first and remote.has_atomic_put:
                self._file = remote.fs.open(path, "wb", block_size=_PART_BYTES, autocommit=False)
            elif is_first:
                self._temporary_name = remote.temporary_path(path)
                self._file = remote.fs.open(self._temporary_name, "wb", block_size=_PART_BYTES)
            try:
                self._file.write(data)
            except BaseException:
                if is_first and remote.has_atomic_put:
                    # The call may be retried with another client (see BoundedFilesystem).
                    self._discard()
                raise

        remote.call(self._name, "written", upload_part, len(data))
