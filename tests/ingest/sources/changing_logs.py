"""A folder of logs that changes as daemons, logrotate and people change it, a system call at a time."""

from __future__ import annotations

import gzip
import os
from typing import IO, TYPE_CHECKING, Self, cast

if TYPE_CHECKING:
    import random
    from collections.abc import Callable, Generator, Iterator
    from pathlib import Path

    # What becomes of a log that is full; the file that the daemon writes to from then on.
    Rotation = Callable[[IO[bytes], Path], Generator[None, None, IO[bytes]]]

HEADER = b"ts,id,click\n"
FIRST_TS_S = 1_700_000_000
# What a log of a day is at most; older ones are deleted.
KEPT = 4
# Files of other kinds that there are at a time.
MOST_EXPORTS = 10


def line(number: int) -> bytes:
    """A record: its last field is one character, so that half a record is never taken for a whole one."""
    return b"%d,%d,%d\n" % (FIRST_TS_S + number // 20, number, number % 2)


class ChangingLogs:
    """Three logs: one is rotated by renaming, one by copying; and files that come whole and change later.

    A context manager, which leaves no file open, whatever failed. Every record has a number of its own. written: how many there are. readable(): those that have been in
    some file ever since they were written; others were deleted, cut off or replaced. settle() ends what is
    under way.
    """

    def __init__(self, folder: Path, rng: random.Random, *, records: int = 40) -> None:
        """records: about how many are written at a time."""
        self.folder = folder
        self.written = 0
        self.changes: list[str] = []
        # The names of the files that were cut short, and the records that they have kept.
        self.truncated: dict[str, list[int]] = {}
        self._rng = rng
        self._records = records
        self._held: dict[Path, list[int]] = {}
        self._is_settling = False
        self._actors = [
            self._daemon(folder / "web.csv", self._rotate_by_rename),
            self._daemon(folder / "app.csv", self._rotate_by_copy),
            self._exports(),
        ]
        for actor in self._actors:
            for _ in range(3):
                next(actor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for actor in self._actors:
            actor.close()

    def step(self) -> None:
        """The next change, of any log."""
        next(self._rng.choice(self._actors))

    def settle(self) -> None:
        """Everybody finishes what he is at, and closes his files."""
        self._is_settling = True
        for actor in self._actors:
            for _ in actor:
                pass

    def readable(self) -> set[int]:
        """The records that nobody took away."""
        return {number for numbers in self._held.values() for number in numbers}

    def _daemon(self, path: Path, rotated: Rotation) -> Generator[None]:
        log = self._begun(path)
        try:
            while not self._is_settling:
                yield from self._append_records(log, path)
                if self._rng.random() < 0.2:
                    log = yield from rotated(log, path)
        finally:
            log.close()

    def _begun(self, path: Path) -> IO[bytes]:
        self._held[path] = []
        return path.open("ab", buffering=0)

    def _append_records(self, log: IO[bytes], path: Path) -> Iterator[None]:
        """Some records, in pieces that end anywhere; the log stays open."""
        count = self._rng.randint(1, 2 * self._records)
        numbers = range(self.written, self.written + count)
        self.written += count
        text = b"".join(map(line, numbers))
        if log.tell() == 0 and not self._held[path]:
            text = HEADER + text
        # Before the last piece, nobody is bound to have read any of it.
        cut = self._rng.randint(0, len(text))
        log.write(text[:cut])
        self.changes.append(f"{path.name}: half of {numbers}")
        yield
        log.write(text[cut:])
        self._held[path] += numbers
        self.changes.append(f"{path.name}: {numbers}")
        yield

    def _shift_rotated(self, path: Path) -> Iterator[None]:
        """log.1 becomes log.2.gz, and so on; the oldest is deleted."""
        for number in range(KEPT, 0, -1):
            for suffix in ("", ".gz"):
                old = path.with_name(f"{path.name}.{number}{suffix}")
                if old not in self._held:
                    continue
                if number == KEPT:
                    self._deleted(old)
                else:
                    new = path.with_name(f"{path.name}.{number + 1}{suffix}")
                    self._rename_file(old, new)
                    yield
                    if not suffix:
                        yield from self._compress_file(new)
                yield

    def _rotate_by_rename(self, log: IO[bytes], path: Path) -> Generator[None, None, IO[bytes]]:
        yield from self._shift_rotated(path)
        rotated = path.with_name(f"{path.name}.1")
        self._rename_file(path, rotated)
        yield
        # The daemon writes on until it is told.
        yield from self._append_records(log, rotated)
        log.close()
        yield
        return self._begun(path)

    def _rotate_by_copy(self, log: IO[bytes], path: Path) -> Generator[None, None, IO[bytes]]:
        yield from self._shift_rotated(path)
        rotated = path.with_name(f"{path.name}.1")
        yield from self._copy(path, rotated, lambda: rotated.open("wb", buffering=0))
        log.truncate(0)
        log.seek(0)
        self._held[path] = []
        self.changes.append(f"{path.name}: truncated")
        yield
        return log

    def _compress_file(self, path: Path) -> Iterator[None]:
        packed = path.with_name(f"{path.name}.gz")
        yield from self._copy(path, packed, lambda: cast("IO[bytes]", gzip.open(packed, "wb", 1)))  # noqa: SIM115
        self._deleted(path)

    def _copy(self, path: Path, copy: Path, begin: Callable[[], IO[bytes]]) -> Iterator[None]:
        """In pieces; the original is still there."""
        data = path.read_bytes()
        cut = self._rng.randint(0, len(data))
        with begin() as file:
            file.write(data[:cut])
            file.flush()
            self.changes.append(f"{copy.name}: copied from {path.name}, up to byte {cut}")
            yield
            file.write(data[cut:])
        self._held[copy] = list(self._held[path])
        self.changes.append(f"{copy.name}: copied from {path.name}")
        yield

    def _rename_file(self, old: Path, new: Path) -> None:
        old.rename(new)
        self._held[new] = self._held.pop(old)
        self.changes.append(f"{old.name} -> {new.name}")

    def _deleted(self, path: Path) -> None:
        path.unlink()
        del self._held[path]
        self.changes.append(f"{path.name}: deleted")

    def _exports(self) -> Generator[None]:
        """Files that come whole; later they are replaced, cut short, moved, compressed or deleted."""
        own: list[Path] = []
        while not self._is_settling:
            if len(own) < 3 or (len(own) < MOST_EXPORTS and self._rng.random() < 0.3):
                path = self.folder / f"export-{self.written}.csv"
                self._export(path)
                own.append(path)
                yield
                continue
            path = own.pop(self._rng.randrange(len(own)))
            match self._rng.randrange(6):
                case 0:
                    self._deleted(path)
                case 1:
                    self._export(path)
                    own.append(path)
                case 2 if path.suffix == ".csv" and not path.name.startswith("moved"):
                    self._truncate(path)
                case 3 if path.suffix == ".csv":
                    yield from self._compress_file(path)
                    own.append(path.with_name(f"{path.name}.gz"))
                case _:
                    new = path.with_name(f"moved-{path.name}")
                    self._rename_file(path, new)
                    own.append(new)
            yield

    def _export(self, path: Path) -> None:
        count = self._rng.randint(1, 4 * self._records)
        numbers = range(self.written, self.written + count)
        self.written += count
        text = HEADER + b"".join(map(line, numbers))
        hidden = path.with_name(f".{path.name}")
        hidden.write_bytes(gzip.compress(text, 1) if path.suffix == ".gz" else text)
        hidden.rename(path)
        self._held[path] = list(numbers)
        self.changes.append(f"{path.name}: {numbers}, whole")

    def _truncate(self, path: Path) -> None:
        size = self._rng.randint(0, path.stat().st_size)
        os.truncate(path, size)
        left = path.read_bytes()[len(HEADER) :]
        self._held[path] = [n for n in self._held[path] if line(n).rstrip() in left.split(b"\n")]
        self.truncated[path.name] = self._held[path]
        self.changes.append(
            f"{path.name}: cut short to {size} bytes, {len(self._held[path])} records"
        )
