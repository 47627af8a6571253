"""The version of a build, from its commit: a later one is higher, with or without tags and history (ADR 0065).

The build loads this file before anything is installed, so it imports the standard library alone.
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

# What the commits lead up to. CONTRIBUTING.md says when to raise it.
RELEASE = "0.2.0"

_VARIABLE = "TRILITH_COMMIT"
_FORMAT = "%H %ct %(describe:tags=true,match=v[0-9]*)"
# git archive writes the same in its place (.gitattributes).
_ARCHIVED = "$Format:%H %ct %(describe:tags=true,match=v[0-9]*)$"
# A commit, its time, and perhaps the last tag before it with the number of commits since. A git before 2.35 leaves that unfilled.
_COMMIT = re.compile(
    r"(?P<hash>[0-9a-f]{8,}) (?P<time_s>\d{1,10})(?: v(?P<tag>[\d.]+)(?P<since>-\d+-g\w+)?| \S*)?"
)
_ROOT = Path(__file__).parents[1]
_STAMP = Path(__file__).with_name("built.json")
# What a wheel is made of.
_PACKED = (
    "pyproject.toml",
    "trilith",
    *(p.name for p in _STAMP.parent.iterdir() if p.is_symlink()),
)
# More than a rebase makes in a second.
_RECENT_COMMITS = 1_000
_GIT_S = 60.0


class Build(NamedTuple):
    """commit: its first digits; None: it is not known."""

    version: str
    commit: str | None


def stamp() -> str:
    """The version for setuptools; the commit is left in a file that is packed. Raises ValueError: see build_of()."""
    is_sdist = (_ROOT / "PKG-INFO").exists() and _STAMP.exists()
    if is_sdist:
        return _stamped().version
    build = build_of(_ROOT)
    _STAMP.write_text(json.dumps(build._asdict()), encoding="utf-8")
    return build.version


def running() -> Build:
    """What this process runs: a wheel as it was built, a checkout as it is now."""
    is_checkout = (_ROOT / ".git").exists() and (_ROOT / "pyproject.toml").exists()
    return build_of(_ROOT) if is_checkout or not _STAMP.exists() else _stamped()


def build_of(root: Path) -> Build:
    """Of a tree of sources. Raises ValueError for a tag that is not RELEASE, and a TRILITH_COMMIT that is no commit."""
    given = os.environ.get(_VARIABLE, "").strip()
    logged = None if given else _git(root, "log", "-1", f"--format={_FORMAT}")
    found = _COMMIT.fullmatch(given or logged or _ARCHIVED.strip())
    if found is None and given:
        raise ValueError(
            f"{_VARIABLE} is {given!r}; set it to what this prints: git log -1 --format='{_FORMAT}'"
        )
    if found is None:
        return Build(f"{RELEASE}.dev{_digits(_changed_s(root))}+unknown", None)
    commit, time_s, changes = found["hash"][:8], int(found["time_s"]), ""
    if logged:
        # A rebase gives many commits one second, and clocks differ: each counts as later than its parent.
        times = _git(root, "log", "--first-parent", f"-{_RECENT_COMMITS}", "--format=%ct") or ""
        time_s = max([time_s, *(int(one) + since for since, one in enumerate(times.split()))])
        if _git(root, "status", "--porcelain", "--", *_PACKED):
            changes = f".changed.{_digits(_changed_s(root))}"
    if found["tag"] and not found["since"] and not changes:
        if found["tag"] != RELEASE:
            raise ValueError(
                f"the commit has the tag v{found['tag']}, but RELEASE in trilith/versioning.py is {RELEASE}; change one of them"
            )
        return Build(RELEASE, commit)
    stage = "post" if found["tag"] == RELEASE else "dev"
    return Build(f"{RELEASE}.{stage}{_digits(time_s)}+g{commit}{changes}", commit)


def _stamped() -> Build:
    return Build(**json.loads(_STAMP.read_text(encoding="utf-8")))


def _git(root: Path, *arguments: str) -> str | None:
    """What it prints; None: the tree is no repository of its own, or git fails."""
    if not (root / ".git").exists():
        return None
    command = ["git", "--no-optional-locks", "-c", "log.showSignature=false", *arguments]
    try:
        done = subprocess.run(  # noqa: S603  # our own arguments
            command, cwd=root, capture_output=True, text=True, timeout=_GIT_S, check=True
        )
    except (OSError, subprocess.SubprocessError) as error:
        why = getattr(error, "stderr", None) or error
        logger.warning("git does not say which commit this is (%s); set %s", why, _VARIABLE)
        return None
    return done.stdout.strip()


def _changed_s(root: Path) -> float:
    """When a source was last written. Not the present: a build asks several times, and needs one answer."""
    files = (file for name in _PACKED for file in (root / name).rglob("*.py"))
    return max(file.stat().st_mtime for file in (Path(__file__), *files))


def _digits(time_s: float) -> str:
    return f"{datetime.fromtimestamp(time_s, UTC):%Y%m%d%H%M%S}"
