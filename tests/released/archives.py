"""Read the archive of a release with today's code, and compare results with the recorded ones."""

from __future__ import annotations

import json
import math
import pickle
import shutil
from pathlib import Path
from typing import Any

import pytest

from trilith.ingest.sources.log_source import LogSource

# These members depend on the run or are meant for people, so only their types must match.
VARIABLE = {"staleness_s", "generation", "epoch", "message"}


def extract_release(release: str, folder: Path) -> dict[str, Any]:
    """Extract an archive into the folder, and return the results that the release reported."""
    shutil.unpack_archive(Path(__file__).with_name(f"{release}.zip"), folder)
    expected: dict[str, Any] = json.loads((folder / "said.json").read_text())
    return expected


def records_of(stream: Path) -> list[dict[str, Any]]:
    """Return all records of a stream of the embedded log."""
    source = LogSource(stream, follow=False)
    chunks = (chunk for part in source.partitions() for chunk in source.read(part, 0))
    return [record for chunk in chunks for record in chunk.columns.to_pylist()]


def unpickled(folder: Path, name: str) -> Any:
    """Load a pickle of an extracted archive."""
    return pickle.loads((folder / "pickles" / f"{name}.pickle").read_bytes())  # noqa: S301


def assert_matches(found: Any, recorded: Any, where: str) -> None:
    """Compare JSON values. Objects may have gained members, and floats may differ by rounding."""
    assert type(found) is type(recorded), where
    if isinstance(recorded, dict):
        assert recorded.keys() <= found.keys(), where
        for key, value in recorded.items():
            if key in VARIABLE:
                assert type(found[key]) is type(value), f"{where}.{key}"
            else:
                assert_matches(found[key], value, f"{where}.{key}")
    elif isinstance(recorded, list):
        assert len(found) == len(recorded), where
        for index, pair in enumerate(zip(found, recorded, strict=True)):
            assert_matches(*pair, f"{where}[{index}]")
    elif isinstance(recorded, float):
        assert found == pytest.approx(recorded, abs=1e-6, rel=1e-6), where
    else:
        assert found == recorded, where


def assert_resumed(found: dict[str, Any], said: dict[str, Any]) -> None:
    """Check a Model's results after further training against those that the release reached on the same records.

    Training may change between releases, so the predictions need only cover most of the same distance.
    """
    saved, resumed = said["saved"], said["resumed"]
    assert found["metrics"]["examples"] == resumed["metrics"]["examples"]
    assert found["windows"] == resumed["windows"]
    distance = math.dist(saved["predictions"], resumed["predictions"])
    assert math.dist(found["predictions"], resumed["predictions"]) < distance / 2
