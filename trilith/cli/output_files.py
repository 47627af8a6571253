"""Write the output files of commands without destroying inputs or the files of other programs."""

import os
from pathlib import Path

import typer

from trilith.cluster.errors import RunError
from trilith.tools.replacing import atomic_replace

# The job file keys that name input data.
_DATA_PATH_KEYS = (("source", "path"), ("stages", "history", "path"), ("stages", "items", "path"))
# A command's own output has its signature within this many bytes of the start.
_HEAD_BYTES = 1_024


def write_output(file: Path, text: str) -> None:
    """Write a text file atomically, and create its folder. Raises RunError."""
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        with atomic_replace(file) as draft:
            draft.write_text(text, encoding="utf-8")
    except OSError as error:
        raise RunError(f"{file} could not be written: {error.strerror}") from error


def is_foreign_file(file: Path, signature: str) -> bool:
    """Return whether a file exists, and its start lacks the signature of a command's own output.

    A file that this process has no permission to read counts as foreign.
    """
    try:
        with file.open("rb") as opened:
            return signature.encode() not in opened.read(_HEAD_BYTES)
    except OSError as error:
        return isinstance(error, PermissionError)


def check_outputs(job_file: Path, *outputs: Path | None) -> None:
    """Raise BadParameter if an output would replace another output, the job file or the job's data."""
    from trilith.job.schema.document import read_document

    # Several outputs may share a device, such as /dev/null.
    files = [
        Path(os.path.realpath(path)) for path in outputs if path and path.parent != Path("/dev")
    ]
    for file in files:
        if files.count(file) > 1:
            raise typer.BadParameter(f"two outputs are named {file}; give each its own file")
        if file.is_file() and job_file.is_file():
            document = read_document(job_file, os.environ)
            paths = [document.value_at(key) for key in _DATA_PATH_KEYS]
            check_not_input(file, document.folder, str(job_file.absolute()), *paths)


def check_not_input(file: Path, folder: Path, *inputs: str | None) -> None:
    """Raise BadParameter if a file is among the inputs: files, folders or patterns relative to `folder`."""
    from trilith.ingest.sources.file_access.files import would_include
    from trilith.job.schema.document import url_or_path

    for pattern in filter(None, inputs):
        path = url_or_path(str(pattern), folder).removeprefix("file://")
        is_local = "://" not in path
        if is_local and would_include(os.path.realpath(path), Path(os.path.realpath(file))):
            raise typer.BadParameter(f"the output {file} is also an input; name a file elsewhere")
