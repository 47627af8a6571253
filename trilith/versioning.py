"""Derive a build's version from its commit, so that later builds sort higher even without tags (docs/design/library.md#builds).

The build loads this file before anything is installed, so it imports only the standard library.

A clean commit with the release's tag gets the version RELEASE. Any other gets RELEASE.devTIME+gCOMMIT before that tag,
and RELEASE.postTIME+gCOMMIT after it. Uncommitted changes add the suffix .changed.TIME.
"""

from __future__ import annotations

import json
import logging
import os
import re
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

logger = logging.getLogger(__name__)

# The upcoming release. CONTRIBUTING.md explains when to raise it.
RELEASE = "0.2.0"

_VARIABLE = "TRILITH_COMMIT"
_FORMAT = "%H %ct %(describe:tags=true,match=v[0-9]*)"
# `git archive` substitutes the commit's details here (see .gitattributes).
_ARCHIVED = "$Format:%H %ct %(describe:tags=true,match=v[0-9]*)$"
# A commit hash, its time, and optionally the last tag and the distance to it (needs git 2.35 or later).
_COMMIT = re.compile(
    r"(?P<hash>[0-9a-f]{8,}) (?P<time_s>\d{1,10})(?: v(?P<tag>[\d.]+)(?P<since>-\d+-g\w+)?| \S*)?"
)
_ROOT = Path(__file__).parents[1]
_STAMP = Path(__file__).with_name("built.json")
# The paths that go into a wheel. The links in trilith/ are named after the top-level packages that they point to.
_PACKED = (
    "pyproject.toml",
    "trilith",
    *(p.name for p in _STAMP.parent.iterdir() if p.is_symlink()),
)
# More commits than a rebase creates in one second.
_RECENT_COMMITS = 1_000
_GIT_S = 60.0


class Build(NamedTuple):
    """A build's version and abbreviated commit hash. `commit` is None if it is unknown."""

    version: str
    commit: str | None


def stamp() -> str:
    """Return the package version for setuptools, and save it in built.json. Raises ValueError."""
    is_sdist = (_ROOT / "PKG-INFO").exists() and _STAMP.exists()
    if is_sdist:
        return _read_stamp().version
    build = source_tree_build(_ROOT)
    _STAMP.write_text(json.dumps(build._asdict()), encoding="utf-8")
    return build.version


def running_build() -> Build:
    """Return the version and commit of the running code, from git in a checkout or else from built.json."""
    is_checkout = (_ROOT / ".git").exists() and (_ROOT / "pyproject.toml").exists()
    return source_tree_build(_ROOT) if is_checkout or not _STAMP.exists() else _read_stamp()


def source_tree_build(root: Path) -> Build:
    """Return the version and commit of a source tree. Raises ValueError for an invalid tag or TRILITH_COMMIT."""
    # The commit's description comes from the environment, or else from git, or else from `git archive`.
    given = os.environ.get(_VARIABLE, "").strip()
    logged = None if given else _run_git(root, "log", "-1", f"--format={_FORMAT}")
    match = _COMMIT.fullmatch(given or logged or _ARCHIVED.strip())
    if match is None and given:
        raise ValueError(
            f"{_VARIABLE} has the invalid value {given!r}; set it to the output of: git log -1 "
            f"--format='{_FORMAT}'"
        )
    if match is None:
        return Build(f"{RELEASE}.dev{_format_timestamp(_newest_mtime_s(root))}+unknown", None)

    commit = match["hash"][:8]
    time_s = int(match["time_s"])
    changes = ""
    if logged:
        time_s = _later_than_ancestors(root, time_s)
        if _run_git(root, "status", "--porcelain", "--", *_PACKED):
            changes = f".changed.{_format_timestamp(_newest_mtime_s(root))}"

    last_tag = match["tag"]
    is_tagged_commit = last_tag and not match["since"]
    if is_tagged_commit and not changes:
        if last_tag != RELEASE:
            raise ValueError(
                f"the commit has the tag v{last_tag}, but RELEASE in trilith/versioning.py is {RELEASE}; change one of them"
            )
        return Build(RELEASE, commit)

    stage = "post" if last_tag == RELEASE else "dev"
    return Build(f"{RELEASE}.{stage}{_format_timestamp(time_s)}+g{commit}{changes}", commit)


def _later_than_ancestors(root: Path, time_s: int) -> int:
    """Return the current commit's time, raised to at least n seconds after that of its nth ancestor.

    Rebased commits share timestamps and clocks differ, but each commit must sort after its parent.
    """
    times = _run_git(root, "log", "--first-parent", f"-{_RECENT_COMMITS}", "--format=%ct") or ""
    bounds_s = (int(timestamp) + n for n, timestamp in enumerate(times.split()))
    return max([time_s, *bounds_s])


def _read_stamp() -> Build:
    return Build(**json.loads(_STAMP.read_text(encoding="utf-8")))


def _run_git(root: Path, *arguments: str) -> str | None:
    """Return git's output, or None if the tree is not a repository or git fails."""
    if not (root / ".git").exists():
        return None
    command = ["git", "--no-optional-locks", "-c", "log.showSignature=false", *arguments]
    try:
        done = subprocess.run(  # noqa: S603  # our own arguments
            command, cwd=root, capture_output=True, text=True, timeout=_GIT_S, check=True
        )
    except (OSError, subprocess.SubprocessError) as error:
        why = getattr(error, "stderr", None) or error
        logger.warning("git could not identify the current commit (%s); set %s", why, _VARIABLE)
        return None
    return done.stdout.strip()


def _newest_mtime_s(root: Path) -> float:
    """Return the newest source file's mtime. Unlike the current time, it is stable during a build."""
    files = (file for name in _PACKED for file in (root / name).rglob("*.py"))
    return max(file.stat().st_mtime for file in (Path(__file__), *files))


def _format_timestamp(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y%m%d%H%M%S}"
