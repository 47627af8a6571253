"""constraints.txt pins the development environment that pyproject.toml describes."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
LINES = [
    line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")
]


def test_every_line_is_an_exact_version_without_a_url():
    assert [line for line in LINES if not re.fullmatch(r"[a-z0-9-]+==[\w.!]+", line)] == []


def test_every_requirement_is_pinned_to_a_version_that_it_allows():
    pins = dict(line.split("==") for line in LINES)
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project, extras = settings["project"], settings["project"]["optional-dependencies"]
    listed = [*settings["build-system"]["requires"], *project["dependencies"]]
    listed += [line for extra in ("test", "dev", "torch", "gcs", "azure") for line in extras[extra]]
    for requirement in map(Requirement, listed):
        name = canonicalize_name(requirement.name)
        if name not in ("torch", "trilith"):  # the Makefile installs PyTorch's exact CPU build
            assert pins.get(name, "0") in requirement.specifier, f"run make constraints for {name}"
