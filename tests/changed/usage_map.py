"""The recorded map of the tests: the functions and data files that each test uses, and its duration."""

from __future__ import annotations

import json
import zipfile
import zlib
from collections import Counter
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from tests.changed.repository import file_of

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

PATH = Path(__file__).with_name("usage_map.zip")


class Recorded(NamedTuple):
    """The recording of one test."""

    seconds: float
    probes: list[str]
    needs_ray: bool


@dataclass(frozen=True)
class UsageMap:
    """`probes` names functions as `path::name`, and data files by their path.

    seconds: The duration of each test, by node ID.
    used: uint8[probes, ceil(tests / 8)], with one bit for each test, in the order of `seconds`.
    on_ray: The tests that need a Ray cluster.
    checksums: The checksum of each Python file at the recording.
    """

    seconds: dict[str, float]
    probes: list[str]
    used: np.ndarray
    on_ray: list[str]
    checksums: dict[str, int]

    @classmethod
    def build(cls, tests: Mapping[str, Recorded], checksums: dict[str, int]) -> UsageMap:
        names = sorted(tests)
        probes = sorted(set().union(*(test.probes for test in tests.values())))
        rows = {probe: row for row, probe in enumerate(probes)}
        used = np.zeros((len(probes), len(names)), np.bool_)
        for column, name in enumerate(names):
            used[[rows[probe] for probe in tests[name].probes], column] = True
        seconds = {name: round(tests[name].seconds, 2) for name in names}
        on_ray = [name for name in names if tests[name].needs_ray]
        return cls(seconds, probes, np.packbits(used, axis=1), on_ray, checksums)

    @classmethod
    def load(cls, path: Path = PATH) -> UsageMap:
        with zipfile.ZipFile(path) as archive:
            index = json.loads(archive.read("index.json"))
            used = np.frombuffer(archive.read("used.bits"), np.uint8)
        return cls(used=used.reshape(len(index["probes"]), -1), **index)

    def save(self, path: Path = PATH) -> None:
        index = {name: getattr(self, name) for name in ("seconds", "probes", "on_ray", "checksums")}
        with zipfile.ZipFile(path, "w", zipfile.ZIP_LZMA) as archive:
            archive.writestr("index.json", json.dumps(index))
            archive.writestr("used.bits", self.used.tobytes())

    @cached_property
    def _rows(self) -> dict[str, int]:
        return {probe: row for row, probe in enumerate(self.probes)}

    @cached_property
    def _tests(self) -> np.ndarray:
        return np.array([*self.seconds], object)

    def tests_using(self, probe: str) -> list[str]:
        """Return the tests that call a function or open a data file."""
        if probe not in self._rows:
            return []
        return self._tests[np.flatnonzero(np.unpackbits(self.used[self._rows[probe]]))].tolist()

    def tests(self) -> dict[str, Recorded]:
        """Return the recordings from which the map was built."""
        probes, used = np.array(self.probes, object), np.unpackbits(self.used, axis=1)
        return {
            test: Recorded(seconds, probes[used[:, column] > 0].tolist(), test in self.on_ray)
            for column, (test, seconds) in enumerate(self.seconds.items())
        }

    def ray_files_among(self, tests: Collection[str], sources: Mapping[str, str]) -> set[str]:
        """Return the files in which one of `tests` may need Ray. The map cannot tell for a file that has changed."""
        changed = {*self.outdated_files(sources)} & {*map(file_of, tests)}
        return changed | {file_of(test) for test in self.on_ray if test in tests}

    def seconds_by_file(self) -> Counter[str]:
        totals: Counter[str] = Counter()
        for test, seconds in self.seconds.items():
            totals[file_of(test)] += seconds
        return totals

    def outdated_files(self, sources: Mapping[str, str]) -> list[str]:
        """Return the Python files that were added or edited since the recording."""
        return [
            path for path, text in sources.items() if self.checksums.get(path) != checksum(text)
        ]


def checksum(source: str) -> int:
    return zlib.crc32(source.encode())
