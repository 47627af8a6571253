"""Find the tests that a change can affect.

The map lists the tests that call a function or open a file. It cannot know about constants, classes, kernels and new functions, so
these affect the definitions that mention them, and so on until the map knows one.
"""

from __future__ import annotations

import re
from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from tests.changed.definitions import MODULE, changed_definitions, definitions_in
from tests.changed.repository import function_of, is_test_file

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Mapping

    from tests.changed.definitions import Definition
    from tests.changed.repository import Change
    from tests.changed.usage_map import UsageMap


class Impact:
    """Trace changes to tests. A test is a node ID from the map, or the name of a test function, which stands for all its cases."""

    def __init__(self, usage: UsageMap, sources: Mapping[str, str]) -> None:
        self._usage = usage
        self._sources = sources
        self._definitions: dict[str, dict[str, Definition]] = {}
        self._unmapped_test_files = {*filter(is_test_file, usage.outdated_files(sources))}
        self._possible_users = cache(self._possible_users)
        self._tests_of_module = cache(self._tests_of_module)
        self._cases: dict[str, list[str]] = defaultdict(list)
        for test in usage.seconds:
            self._cases[function_of(test)].append(test)

    def of(self, change: Change) -> dict[str, set[str]]:
        """Return the tests for each changed definition, or for the whole file if it is not Python. Raises SyntaxError."""
        if not change.path.endswith(".py"):
            return {change.path: self._tests_of_data_file(change.path)}
        path, affected = change.path, {}
        for name in changed_definitions(change.old, change.new, path):
            tests = self._tests_of(path, name)
            if tests or name == MODULE or name in self._definitions_of(path):
                affected[f"{path}::{name}"] = tests or self._tests_of_module(path)
        return affected

    def _tests_of_module(self, path: str) -> set[str]:
        """Return the tests for a definition that nothing mentions, such as a hook, or an import that may fail."""
        scope = path.removesuffix("conftest.py")
        recorded = {test for test in self._usage.seconds if test.startswith(scope)}
        if scope != path:
            return self.existing(recorded)
        return self.existing(recorded) | self._tests_of(path, MODULE)

    def _tests_of_data_file(self, path: str) -> set[str]:
        """Return the tests that open a file, and those of the code that names it, because the map misses what native code opens."""
        name = (
            Path(path).name if Path(path).suffix else path
        )  # a bare name such as "run" is too common
        tests = set(self._usage.tests_using(path))
        tests.update(test for test in self._usage.seconds if path in test)
        for other, source in self._sources.items():
            if name in source:
                for user, definition in self._definitions_of(other).items():
                    if re.search(rf"['/]{re.escape(name)}'", definition.code):
                        tests |= self._tests_of(other, user)
        return self.existing(tests or self._tests_of_similar_files(Path(path)))

    def _tests_of_similar_files(self, path: Path) -> set[str]:
        """Return the test functions that read all files of this type in a folder, and so will also read a new one."""
        siblings = (Path(probe) for probe in self._usage.probes if "::" not in probe)
        readers = [
            {*map(function_of, self._usage.tests_using(str(file)))}
            for file in siblings
            if (file.parent, file.suffix) == (path.parent, path.suffix)
        ]
        return set.intersection(*readers) if len(readers) > 1 else set()

    def _tests_of(self, path: str, name: str) -> set[str]:
        tests: set[str] = set()
        pending = [(path, name)]
        seen = set(pending)
        while pending:
            file, definition = pending.pop()
            known = self._known_tests(file, definition)
            tests.update(known)
            # The map may lack the calls of test files that changed after the recording.
            files = self._unmapped_test_files if known else self._sources
            users = set(self._users_of(file, definition, files)) - seen
            pending += users
            seen |= users
        return self.existing(tests)

    def _known_tests(self, path: str, name: str) -> list[str]:
        if is_test_file(path) and name.rpartition(".")[2].startswith("test_"):
            function = f"{path}::{name.replace('.', '::')}"
            if path in self._unmapped_test_files:
                return [function]
            return self._cases.get(function, [])
        if is_test_file(path) and name.startswith("Test"):  # such as a state machine's TestCase
            return [test for test in self._cases if test.startswith(f"{path}::{name}::")]
        return self._usage.tests_using(f"{path}::{name}")

    def _users_of(self, path: str, name: str, files: Container[str]) -> Iterator[tuple[str, str]]:
        """Yield the definitions in `files` that depend directly on a definition."""
        if path in files:
            members = self._definitions_of(path)
            yield from ((path, m) for m in members if name == MODULE or m.startswith(f"{name}."))
        owner, _, word = name.rpartition(".")
        if word.startswith("__"):  # Python calls it wherever the class is used
            word = owner
        if not word:
            return
        for other in self._possible_users(path):
            if (
                other in files
                and word in self._sources[other]
                and self._is_visible(word, path, other)
            ):
                users = self._definitions_of(other).items()
                yield from ((other, user) for user, code in users if word in code.mentions)

    def _possible_users(self, path: str) -> list[str]:
        """Return the files that can refer to the definitions in `path`."""
        if path.endswith("/conftest.py"):
            return [
                user for user in self._sources if user.startswith(path.removesuffix("conftest.py"))
            ]
        name = Path(path.removesuffix("/__init__.py")).stem
        sources = self._sources.items()
        return [path, *(user for user, text in sources if name in text and imports(text, path))]

    def _is_visible(self, word: str, path: str, user: str) -> bool:
        """Return whether `user` can use the name `word` of `path`. Only a package passes on the names that it imports."""
        definition = self._definitions_of(path).get(word)
        is_imported = definition is not None and definition.code.startswith("Import")
        return not is_imported or user == path or path.endswith(("__init__.py", "conftest.py"))

    def existing(self, tests: set[str]) -> set[str]:
        """Drop the deleted tests. A test function replaces its cases if its file changed, because they may be others now."""
        existing = set()
        for test in tests:
            path, _, name = function_of(test).partition("::")
            if path not in self._unmapped_test_files:
                if path in self._sources:
                    existing.add(test)
            elif name.partition("::")[0] in self._definitions_of(path):
                existing.add(function_of(test))
        return existing

    def _definitions_of(self, path: str) -> dict[str, Definition]:
        if path not in self._definitions:
            self._definitions[path] = definitions_in(self._sources.get(path, ""), path)
        return self._definitions[path]


def imports(source: str, path: str) -> bool:
    """Return whether a module's source imports the module at `path`."""
    module = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    package, _, name = module.rpartition(".")
    if f"{module} import " in source or f"import {module}" in source:
        return True
    imported = re.findall(rf"{re.escape(package)} import (\([^)]*\)|.*)", source) if package else ()
    return any(name in re.findall(r"\w+", names) for names in imported)
