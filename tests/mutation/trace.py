"""Record which tests run each statement, and choose the tests for a mutant."""

from __future__ import annotations

import hashlib
import json
import re
import signal
import traceback
from collections import Counter, defaultdict
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from coverage import Coverage

from tests.mutation.forks import Tests, run_in_fork
from tests.mutation.source import PACKAGES, ROOT, Statement, module_paths, source_of, statements_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from types import FrameType

TRACES = ROOT / "runs/mutation"
_TIMEOUT_S = 900.0
# A longer test mostly repeats the statements that it has run, so its trace ends after this much CPU time.
_LONGEST_TRACE_S = 1.5


def record(tests: Tests) -> None:
    """Trace each test file that has changed since its last trace."""
    by_file = defaultdict(list)
    for name in tests.items:
        by_file[name.partition("::")[0]].append(name)
    for path in module_paths():
        statements_of(path)  # parse once, before forking
    TRACES.mkdir(parents=True, exist_ok=True)
    for file, names in by_file.items():
        if not _trace_path(file).exists():
            (trace,) = run_in_fork(partial(_trace, tests, names), _TIMEOUT_S)
            _trace_path(file).write_text(json.dumps(trace))
            passed, cpu_s = len(trace["tests"]), sum(trace["tests"].values())
            print(f"traced {file}: {passed} of {len(names)} passed in {cpu_s:.1f} s", flush=True)


def _trace_path(file: str) -> Path:
    digest = hashlib.sha256((ROOT / file).read_bytes()).hexdigest()[:12]
    return TRACES / f"{file.replace('/', '.')}.{digest}.json"


def _trace(tests: Tests, names: list[str]) -> Iterator[dict[str, Any]]:
    coverage = Coverage(
        data_file=None,
        config_file=False,
        concurrency=["thread", "greenlet"],
        include=[f"{ROOT / package}/*" for package in PACKAGES],
    )
    coverage.set_option("run:disable_warnings", ["no-data-collected"])
    cpu_s = {}
    signal.signal(signal.SIGPROF, _end_test)
    with coverage.collect():
        for name, following in pairwise([*names, None]):
            coverage.switch_context(name)
            signal.setitimer(signal.ITIMER_PROF, _LONGEST_TRACE_S)
            has_passed, took_s = tests.run(name, following)
            signal.setitimer(signal.ITIMER_PROF, 0)
            if has_passed:
                cpu_s[name] = took_s
    data, numbers = coverage.get_data(), {name: number for number, name in enumerate(cpu_s)}
    ran = defaultdict(set)
    for file in data.measured_files():
        statements = statements_of(str(Path(file).relative_to(ROOT)))
        for line, contexts in data.contexts_by_lineno(file).items():
            if line in statements:
                ran[statements[line].key].update(numbers[n] for n in contexts if n in numbers)
    yield {"tests": cpu_s, "statements": {key: sorted(found) for key, found in ran.items()}}


def _end_test(_: int, frame: FrameType | None) -> None:
    """Skip the rest of the running test, unless it is in a fixture, an import or another simulated task."""
    stack = [caller.f_code for caller, _ in traceback.walk_stack(frame)]
    is_loading = any(re.search("numba|importlib", code.co_filename) for code in stack)
    if not is_loading and any(code.co_name == "pytest_pyfunc_call" for code in stack):
        pytest.skip()
    signal.setitimer(signal.ITIMER_PROF, 0.2)


class Trace:
    """The recorded traces of some test files. They leave out the tests that fail without a mutant."""

    def __init__(self, files: Iterable[Path]) -> None:
        self.cpu_s: dict[str, float] = {}
        self.by_statement: dict[str, set[str]] = defaultdict(set)
        for file in files:
            path = _trace_path(str(file.relative_to(ROOT)))
            if path.exists():
                trace = json.loads(path.read_text())
                names = list(trace["tests"])
                self.cpu_s |= trace["tests"]
                for key, numbers in trace["statements"].items():
                    self.by_statement[key].update(names[number] for number in numbers)

    def tests_for(self, statement: Statement) -> list[str]:
        """Return the tests that may notice a change to a statement, with the most promising first."""
        if statement.function:
            # An edit since the trace gives a statement a new key, so fall back on its function.
            found = self.by_statement.get(statement.key)
            found = found or self._matching(f"{statement.path}\t{statement.function}\t")
        else:
            found = self._users_of(statement) or self._matching(f"{statement.path}\t")
        package = statement.path.removeprefix("trilith/").split("/")[:2]
        own = f"tests/{'/'.join(package)}/"
        cases: Counter[str] = Counter()
        costs = {}
        for name in sorted(found, key=lambda name: (self.cpu_s[name], name)):
            # Further cases of one test, and the tests of other packages, are less likely to help.
            test = name.partition("[")[0]
            cases[test] += 1
            costs[name] = self.cpu_s[name] * cases[test] * (1 if name.startswith(own) else 3)
        return sorted(costs, key=costs.__getitem__)

    def _matching(self, *prefixes: str) -> set[str]:
        matches = (found for key, found in self.by_statement.items() if key.startswith(prefixes))
        return set().union(*matches)

    def _users_of(self, statement: Statement) -> set[str]:
        """Return the tests that run a definition's code, or a statement that mentions its name."""
        path, scope = statement.path, statement.scope
        name = scope.rpartition(".")[2] or re.match(r"\w*", statement.text).group()
        mention = re.compile(rf"\b{name}\b")
        keys = {
            statements_of(other)[number].key
            for other in ([path] if name.startswith("_") else module_paths())
            for number, line in enumerate(source_of(other).splitlines(), 1)
            if number in statements_of(other) and mention.search(line)
            if statements_of(other)[number].function
        }
        users = set().union(*(self.by_statement.get(key, ()) for key in keys))
        return users | self._matching(f"{path}\t{scope}\t", f"{path}\t{scope}.") if scope else users
