"""A pytest plugin that records the probes that each test hits, and its duration."""

from __future__ import annotations

import builtins
import json
import mmap
import os
import time
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Recorder(Path(os.environ["TRILITH_PROBES"])))


class Recorder:
    """Append one line for each test to `PID.jsonl`. Sets of probes are integers with one byte for each probe."""

    def __init__(self, folder: Path) -> None:
        self._output = folder / f"{os.getpid()}.jsonl"
        # Tests run in several processes at once, so each process and its children get their own file.
        hits_path = folder / f"{os.getpid()}.hits"
        hits_path.write_bytes(bytes(len(builtins.__hits__)))
        os.environ["TRILITH_PROBE_HITS"] = str(hits_path)
        with hits_path.open("r+b") as file:
            self._hits = builtins.__hits__ = mmap.mmap(file.fileno(), 0)
        self._of_test = 0
        self._of_fixtures: dict[object, int] = defaultdict(int)

    def _take_hits(self) -> int:
        hits = int.from_bytes(self._hits, "little")
        self._hits[:] = bytes(len(self._hits))
        return hits

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Iterator[None]:
        """Remember a shared fixture's work, which counts for every test that uses the fixture."""
        if fixturedef.scope == "function":
            return (yield)
        self._of_test |= self._take_hits()
        try:
            return (yield)
        finally:
            self._of_fixtures[fixturedef.argname, fixturedef.baseid] |= self._take_hits()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        self._take_hits()
        self._of_test = 0
        began_s, began_cpu_s = time.monotonic(), time.process_time()
        result = yield
        seconds, cpu_s = time.monotonic() - began_s, time.process_time() - began_cpu_s
        hits = self._of_test | self._take_hits()
        for (name, scope), of_fixture in self._of_fixtures.items():
            if name in item.fixturenames and item.nodeid.startswith(scope):
                hits |= of_fixture
        flags = np.frombuffer(hits.to_bytes(len(self._hits), "little"), np.uint8)
        line = {
            "test": item.nodeid,
            # A unit test never waits, so its CPU time is its duration on an idle machine.
            "seconds": seconds if item.get_closest_marker("system") else cpu_s,
            "needs_ray": item.get_closest_marker("ray") is not None,
            "probes": np.flatnonzero(flags).tolist(),
        }
        with self._output.open("a") as file:
            print(json.dumps(line), file=file)
        return result
