"""The folder that Model.save() writes, and the search for the job and the store that trilith.load() opens.

job.yaml    a job that resumes the model
store/      its checkpoint store
data/       its source: a folder for more Parquet files, with an empty one that has the columns
ids/        the original values of each feature's IDs
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote, unquote

import pyarrow as pa
import pyarrow.parquet as pq
import yaml

from trilith.base.errors import FileMissingError, NoStoreError, PortableError, SpecError
from trilith.job import load_job
from trilith.job.definition import DATA_FOLDER, definition_of
from trilith.job.document import read_document, url_or_path, without_variables
from trilith.job.plan import source_columns
from trilith.ps.store.definition import Definition, read_definition
from trilith.ps.store.opening import open_location
from trilith.tools.inline.saving import to_store

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.api.model_keys import Keys
    from trilith.job.job_file import LoadedJob
    from trilith.tools.inline.engine import InlineEngine

_JOB, _STORE, _IDS = "job.yaml", "store", "ids"
_HEADER = """\
# Written by Model.save(), which overwrites this file.
#   trilith serve job.yaml    serves the model
#   trilith train job.yaml    trains it further on Parquet files that you add to data/
"""
# How many folders above a store are searched for its job file.
_FOLDERS_ABOVE = 4


class Found(NamedTuple):
    """A stored model: its definition, the folder of its modules, and the URL of its store."""

    keys: Keys
    folder: Path
    store: str


class _Dumper(yaml.SafeDumper):
    """Quotes strings such as 1e3, which PyYAML would leave bare and a job file would read as numbers."""

    def represent_data(self, data: Any) -> yaml.Node:
        if not isinstance(data, str):
            return super().represent_data(data)
        style = None if data[:1].isalpha() else "'"
        return self.represent_scalar("tag:yaml.org,2002:str", data, style)


def _literal(value: Any) -> Any:
    """Return settings in which ${NAME}, as in a column's name, is not expanded when they are read again."""
    if isinstance(value, dict):
        return {key: _literal(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_literal(one) for one in value]
    return without_variables(value) if isinstance(value, str) else value


def save(engine: InlineEngine, job: LoadedJob, folder: Path, notify: Callable[[str], None]) -> None:
    """Write a model to a folder, replacing an earlier save. Raises SpecError, StoreError or OSError."""
    file = folder / _JOB
    is_ours = file.is_file() and file.read_bytes().startswith(_HEADER.partition("\n")[0].encode())
    if not is_ours and (file.exists() or (folder / _STORE).exists()):
        raise SpecError(
            f"{folder} has a {_JOB} or {_STORE} that save() did not write; choose another folder"
        )
    keys, root = definition_of(job), job.document.root
    keys |= {name: root[name] for name in ("serve", "guard", "cluster") if name in root}
    keys["features"] = [_with_absolute_encoder(one, job.code_folder) for one in keys["features"]]
    keys["train"] = {**keys.get("train", {}), "shards": len(engine.shards)}
    if keys["train"] == {"shards": 1}:
        del keys["train"]
    (folder / DATA_FOLDER).mkdir(parents=True, exist_ok=True)
    if not is_ours:
        file.write_text(_HEADER)  # claims the folder, so that a failed save can be repeated
    _copy_modules(job, folder, notify)
    definition = Definition(json.dumps(definition_of(job)), str(folder.absolute()))
    to_store(engine, str(folder / _STORE), definition, notify)
    columns = source_columns(engine.plan.examples, engine.plan.train)
    columns += tuple(keys.get("negatives", {}).get("draw", {}).get("columns", ()))
    empty = pa.table({name: pa.array([], pa.string()) for name in columns})
    pq.write_table(empty, folder / DATA_FOLDER / "empty.parquet")
    _write_ids(engine, folder / _IDS)
    keys = _literal({**keys, "store": {"url": _STORE}})
    text = yaml.dump(keys, Dumper=_Dumper, sort_keys=False, default_flow_style=None, width=100)
    file.write_text(_HEADER + text, encoding="utf-8")


def find(path: str, job: str | None) -> Found:
    """Find a model, given a saved folder, a job file or a store. Raises JobFileError, SpecError or StoreError."""
    url = url_or_path(path, Path.cwd())
    if job is not None:
        return _of_job(load_job(job), url)
    if "://" not in url:
        file = Path(url, _JOB) if Path(url).is_dir() else Path(url)
        if file.is_file():
            return _of_job(load_job(file), None)
        if not Path(url).exists():
            raise SpecError(f"{path} does not exist; pass a saved model, a job file or a store")
    with suppress(FileMissingError):
        stored = read_definition(open_location(url))
        # A saved model may have been moved together with its modules.
        is_saved = "://" not in url and Path(url).with_name(_IDS).is_dir()
        return Found(
            json.loads(stored.text), Path(url).parent if is_saved else Path(stored.folder), url
        )
    for file in _job_files_of(url):
        return _of_job(load_job(file), url)
    raise SpecError(
        f"{path} is not a saved model, or is a store that does not record its model's settings; pass "
        "the job file too: trilith.load(STORE, job=FILE)"
    )


def read_ids(found: Found) -> dict[str, Any]:
    """Return the original IDs that were saved beside a store, by feature."""
    files = () if "://" in found.store else Path(found.store).with_name(_IDS).glob("*.parquet")
    return {unquote(one.stem): pq.read_table(one).column(0).combine_chunks() for one in files}


def _write_ids(engine: InlineEngine, folder: Path) -> None:
    engine.ids.settle()
    folder.mkdir(exist_ok=True)
    for old in folder.glob("*.parquet"):
        old.unlink()
    for name, values in engine.ids.values.items():
        pq.write_table(pa.table({"id": values}), folder / f"{quote(name, safe=' ')}.parquet")


def _of_job(job: LoadedJob, store: str | None) -> Found:
    if store is None and job.settings.store is None:
        raise NoStoreError("loading a model")
    store = store or url_or_path(job.settings.store.url, job.document.folder)  # type: ignore[union-attr]
    return Found(definition_of(job), job.code_folder, store)


def _job_files_of(store: str) -> Iterator[Path]:
    """Yield the job files near a store, or in the working directory, that name it."""
    above = () if "://" in store else Path(store).resolve().parents[:_FOLDERS_ABOVE]
    for file in (one for folder in (*above, Path.cwd()) for one in sorted(folder.glob("*.y*ml"))):
        with suppress(PortableError):
            document = read_document(file, os.environ)
            named = document.at(("store", "url"))
            if isinstance(named, str) and os.path.realpath(
                url_or_path(named, document.folder)
            ) == os.path.realpath(store):
                yield file


def _copy_modules(job: LoadedJob, folder: Path, notify: Callable[[str], None]) -> None:
    """Copy the Python modules that the model names from beside its job, where the saved job looks for them."""
    names = [one.function for one in (job.settings.computed or {}).values()]
    for name in filter(None, [*names, getattr(job.settings.model, "module", None)]):
        top = name.partition(":")[0].partition(".")[0]
        file, package = job.code_folder / f"{top}.py", job.code_folder / top
        if top == "__main__":
            notify(
                f"{name} is defined in the main script or notebook, so other programs cannot load the "
                "saved model; move it to a module"
            )
        elif folder.resolve() == job.code_folder.resolve():
            continue
        elif file.is_file():
            shutil.copy(file, folder)
        elif (
            package / "__init__.py"
        ).is_file() and package.resolve() not in folder.resolve().parents:
            shutil.copytree(package, folder / top, dirs_exist_ok=True)


def _with_absolute_encoder(entry: Keys, folder: Path) -> Keys:
    is_local = "encoder" in entry and (folder / entry["encoder"]).exists()
    return {**entry, "encoder": str(folder / entry["encoder"])} if is_local else entry
