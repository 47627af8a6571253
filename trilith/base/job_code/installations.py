"""Tell installed packages from a user's own files."""

from __future__ import annotations

import json
import site
import sysconfig
from contextlib import suppress
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

_PACKAGE_DIRECTORIES = {"site-packages", "dist-packages"}


@cache
def is_installation(root: Path, job_folder: Path) -> bool:
    """Return whether a directory with top-level modules belongs to Python or to installed packages.

    A project that is installed in editable mode counts as installed, unless it holds the job file.
    """
    root = root.resolve()
    job_folder = job_folder.resolve()
    if root == job_folder:
        return False

    is_standard_library = root.is_relative_to(Path(sysconfig.get_path("stdlib")).resolve())
    if is_standard_library or _PACKAGE_DIRECTORIES.intersection(root.parts):
        return True
    if any(root.glob("*.dist-info")):  # the directory of `pip install --target`
        return True
    return any(
        root.is_relative_to(project) and not job_folder.is_relative_to(project)
        for project in _editable_projects()
    )


@cache
def _editable_projects() -> list[Path]:
    """Return the directories of the projects that `pip install -e` has installed (PEP 610)."""
    projects = []
    for directory in (*site.getsitepackages(), site.getusersitepackages()):
        for file in Path(directory).glob("*.dist-info/direct_url.json"):
            with suppress(OSError, ValueError, KeyError):  # other installations lack these keys
                origin = json.loads(file.read_bytes())
                if origin["dir_info"]["editable"]:
                    projects.append(Path(unquote(urlsplit(origin["url"]).path)).resolve())
    return projects
