"""Run all tests with probes, and save their map: `make test-map`. With paths, record only those test files again."""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from pathlib import Path

from tests.changed.probes import instrument
from tests.changed.repository import Repository, file_of, is_test_file
from tests.changed.usage_map import PATH, Recorded, UsageMap, checksum
from tests.run import run_quick, run_slow, run_system
from tests.sessions import SEPARATE, Session, run_in_turn

_RECORDER = ("-p", "tests.changed.recorder")


def read_recording(folder: Path) -> dict[str, Recorded]:
    """Return what tests/changed/recorder.py has written about each test."""
    names = json.loads((folder / "names.json").read_text())
    lines = (line for file in folder.glob("*.jsonl") for line in file.read_text().splitlines())
    return {
        entry["test"]: Recorded(
            entry["seconds"], [names[number] for number in entry["probes"]], entry["needs_ray"]
        )
        for entry in map(json.loads, lines)
    }


def session_for(file: str) -> Session:
    libraries = next((name for name, paths in SEPARATE.items() if file.startswith(paths)), None)
    return Session(file, (*_RECORDER, file), libraries)


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.changed.record", description=__doc__)
    parser.add_argument("files", nargs="*", help="test files, such as tests/ps/test_table.py")
    files = parser.parse_args().files
    repository = Repository()
    sources = repository.sources
    if unknown := [file for file in files if file not in sources or not is_test_file(file)]:
        parser.error(f"{unknown[0]} is not a test file; give its path from the repository's root")
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(instrument(repository, Path(folder)))
        if files:
            results = run_in_turn([*map(session_for, files)])
        else:
            results = [*run_quick(*_RECORDER), *run_system(*_RECORDER), *run_slow(*_RECORDER)]
        tests = read_recording(Path(folder))
    if any(result.exit_code for result in results):
        print("A test failed, so the map is unchanged. Fix the test, and record again.")
        return 1
    checksums = {path: checksum(sources[path]) for path in files or sources}
    if files:
        earlier = UsageMap.load()
        kept = sources.keys() - files
        tests |= {test: entry for test, entry in earlier.tests().items() if file_of(test) in kept}
        checksums = earlier.checksums | checksums
    UsageMap.build(tests, checksums).save()
    print(f"Saved the map of {len(tests):,} tests to {PATH.relative_to(repository.root)}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
