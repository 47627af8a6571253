"""Reject a job that would keep its state in a folder that `ray job submit --working-dir` has uploaded.

Ray names that folder after the hash of its files, and deletes it when no job uses it. After any edit, a relative store
would therefore be a new and empty one.
"""

from __future__ import annotations

import os
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.local_path import resolve_local_path
from trilith.job.schema.document import url_or_path
from trilith.job.schema.live_sources import EmbeddedLogSource

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.job.plan import JobConfig
    from trilith.job.schema.document import KeyPath
    from trilith.job.schema.job_file import LoadedJob

# Ray unpacks each upload into a folder below this one, as in runtime_resources/working_dir_files/_ray_pkg_HASH.
_RAY_RESOURCES = "runtime_resources"
_UPLOAD_FOLDERS = ("working_dir_files", "py_modules_files")


class _KeptPath(NamedTuple):
    """A path or URL whose files must outlast a run, the key that sets it, and a description of the files."""

    path: str | Path | None
    key: KeyPath
    contents: str


def check_outside_upload(job: LoadedJob, config: JobConfig) -> None:
    """Raise JobFileError if the job's store, event logs or quarantine file are inside Ray's upload."""
    for kept in _kept_paths(job, config):
        if kept.path is not None and _is_in_upload(str(kept.path)):
            job.reject(
                kept.key,
                f"{kept.path} is inside the folder that Ray has uploaded, so the next deploy would lose "
                f"{kept.contents}; give an absolute path outside that folder",
            )


def _kept_paths(job: LoadedJob, config: JobConfig) -> Iterator[_KeptPath]:
    settings = job.settings
    yield _KeptPath(config.store_url, ("store", "url"), "the model")

    if config.events is not None:
        yield _KeptPath(config.events.folder, ("events", "path"), "the events")
    if settings.join is not None:
        yield _KeptPath(config.streams, ("join", "path"), "the joiner's state")
    if isinstance(settings.source, EmbeddedLogSource):
        log = url_or_path(settings.source.path, job.document.folder)
        yield _KeptPath(log, ("source", "path"), "the event log")

    yield _KeptPath(config.train.quarantine, ("train", "quarantine"), "the invalid records")


def _is_in_upload(url: str) -> bool:
    if "://" in url and not url.startswith("file://"):
        return False
    path = Path(os.path.realpath(resolve_local_path(url.removeprefix("file://"), Path.cwd())))
    return any(
        parent == _RAY_RESOURCES and child in _UPLOAD_FOLDERS
        for parent, child in pairwise(path.parts)
    )
