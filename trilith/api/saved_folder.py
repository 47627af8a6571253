"""The folder that Model.save() writes. It replaces and deletes only its own files (docs/design/library.md#model).

job.yaml     a job that resumes the model
store/       its checkpoint store
data/        its source: a folder for more Parquet files, with an empty one that has the columns
             (new-data/ if the folder already had a data/ with other files)
ids/         the original values of each feature's IDs
saved.json   the manifest: the name and hash of each file that save() wrote outside the store

A file is *unmodified* if saved.json lists it with its current hash. Only such files belong to save(). New files are
first *staged* in a temporary folder, and moved into place together with the save to the store.
"""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq
import xxhash

from trilith.api.errors import warn
from trilith.api.saved_job import EMPTY, HEADER, render_job_file, source_folder
from trilith.base.errors import SpecError, StoreError
from trilith.base.interrupts import deferred_interrupts
from trilith.base.private_files import PRIVATE_FOLDER
from trilith.engine.saved_ids import IDS, JOB, MANIFEST, MARK, STORE, ids_file_name
from trilith.engine.storing import save_engine_to_store
from trilith.job.model_spec import source_columns
from trilith.job.recipe.definition import DATA_FOLDER, imported_names, model_definition
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.definition import Definition, read_definition
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.api.model_keys import Keys
    from trilith.engine.engine import Engine
    from trilith.job.schema.job_file import LoadedJob


def save(engine: Engine, job: LoadedJob, folder: Path, services: str, *, overwrite: bool) -> None:
    """Write a model to a folder. Raises SpecError, StoreError or OSError, and then the earlier save still opens.

    services: The job's other keys as YAML, for a folder that has no job file yet.
    """
    job_file = folder / JOB
    existing_text = job_file.read_text("utf-8-sig", "replace") if job_file.is_file() else ""
    if MARK not in existing_text:
        _check_no_foreign_model(folder)

    # A job file with only the header is left from a save that failed (see below).
    previous_job = "" if existing_text == HEADER else existing_text
    source = source_folder(folder, previous_job)
    text = render_job_file(_saved_job_keys(engine, job, source), previous_job, services)
    is_job_changed = text != existing_text

    # The folder may have deletions that the model lacks. They must apply before the model's IDs are staged.
    if (folder / STORE).is_dir():
        engine.add_deletions(read_removals(open_location(str(folder / STORE))).deletions.ids)

    folder.mkdir(parents=True, exist_ok=True)
    with deferred_interrupts(), TemporaryDirectory(prefix=".saving-", dir=folder) as temporary:
        stage = Path(temporary)
        unmodified = _unmodified_files(folder)
        _write_files(engine, job, stage, folder, source)
        staged = _files_to_install(stage, folder, unmodified)
        # Without a manifest, a user's file may only look like saved IDs, so none is deleted.
        has_manifest = (folder / MANIFEST).exists()

        if not existing_text:
            job_file.write_text(HEADER)  # claims the folder, so that a failed save can be repeated
        # A job file that the user has edited, and that needs no change, stays out of the manifest.
        if is_job_changed or JOB in unmodified:
            (stage / JOB).write_text(text, encoding="utf-8")
            if existing_text:
                shutil.copymode(job_file, stage / JOB)
            staged |= _hash_files(stage, [JOB])
        # List both the old and the new hashes, so that either version belongs to save() after a crash.
        _write_file_manifest(folder, stage, [*unmodified.items(), *staged.items()])

        definition = Definition(json.dumps(model_definition(job)), str(folder.absolute()))
        backup = None
        with save_engine_to_store(
            engine, str(folder / STORE), definition, warn, overwrite=overwrite
        ) as snapshot:
            # `snapshot` names newer training that the store has kept, if any. The old job file is backed up if it
            # describes that snapshot or has the user's edits.
            is_edited = previous_job and JOB not in unmodified
            if is_job_changed and (snapshot or is_edited):
                backup = folder / f"job-{_hash_files(folder, [JOB])[JOB]}.yaml"
                shutil.copy(job_file, backup)
            _install_files(stage, folder, staged, unmodified, deletes_old_ids=has_manifest)

    if source != DATA_FOLDER and not previous_job:
        warn(
            f"{folder / DATA_FOLDER} has other files, so the saved job trains on those that you add to "
            f"{folder / source}"
        )
    if snapshot:
        snapshot_job = backup or job_file
        warn(
            f"{folder} had newer training that this model lacks, which is kept as a snapshot; open it with "
            f"trilith.load({str(snapshot_job)!r}, checkpoint={snapshot!r}). To keep none, pass overwrite=True"
        )
    elif backup is not None:
        warn(f"{job_file} now has this model's settings; its previous version is in {backup}")


def _check_no_foreign_model(folder: Path) -> None:
    """Raise SpecError if a folder that save() has not claimed has one of its main files."""
    for name in (JOB, STORE, MANIFEST):
        if (folder / name).exists():
            raise _foreign_file_error(folder / name)


def _files_to_install(stage: Path, folder: Path, unmodified: dict[str, str]) -> dict[str, str]:
    """Return the hashes of the staged files that may be moved into the folder.

    A file that does not belong to save() is never replaced. If it equals the staged one, that is left out. If it
    differs, SpecError is raised.
    """
    staged = _hash_files(stage, (str(path.relative_to(stage)) for path in stage.rglob("*")))
    users_files = _hash_files(folder, staged.keys() - unmodified.keys())
    for name, digest in users_files.items():
        if digest != staged.pop(name):
            raise _foreign_file_error(folder / name)
    return staged


def _install_files(
    stage: Path,
    folder: Path,
    staged: dict[str, str],
    unmodified: dict[str, str],
    *,
    deletes_old_ids: bool,
) -> None:
    """Move the staged files into the folder, and record which files now belong to save()."""
    (folder / IDS).mkdir(PRIVATE_FOLDER, exist_ok=True)
    for name in staged:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (stage / name).replace(folder / name)

    # Only the IDs of removed features are dropped. Modules stay, because an earlier checkpoint may need them.
    owned = unmodified | staged
    for name in unmodified:
        if name not in staged and name.startswith(f"{IDS}/"):
            if deletes_old_ids:
                (folder / name).unlink()
            del owned[name]

    _write_file_manifest(folder, stage, owned.items())


def read_ids(folder: Path) -> dict[str, Any]:
    """Return the original IDs that were saved in a folder, by feature."""
    files = (folder / name for name in _unmodified_files(folder) if name.startswith(f"{IDS}/"))
    return {unquote(path.stem): pq.read_table(path).column(0).combine_chunks() for path in files}


def _unmodified_files(folder: Path) -> dict[str, str]:
    """Return the hashes of the files that save() wrote and nobody has changed, by relative path."""
    with suppress(OSError, ValueError, TypeError):
        listed = json.loads((folder / MANIFEST).read_text())
        digests = _hash_files(folder, (name for name, _ in listed if ".." not in Path(name).parts))
        return {name: digest for name, digest in digests.items() if [name, digest] in listed}

    # Release cf08d55 wrote no manifest, so its files follow from the stored definition.
    with suppress(StoreError, SpecError):
        if (folder / STORE).is_dir():
            return _hash_files(folder, _files_of_stored_definition(folder))
    return {}


def _files_of_stored_definition(folder: Path) -> list[str]:
    """Return the names of the files that a save of the stored model has: its IDs, modules and empty source."""
    keys = json.loads(read_definition(open_location(str(folder / STORE))).text)
    existing = _hash_files(folder, (ids_file_name(feature["name"]) for feature in keys["features"]))
    ids = [name for name in existing if pq.read_schema(folder / name).names == ["id"]]
    modules = [str(path) for name in imported_names(keys) for path in _module_files(name, folder)]
    return [*ids, *modules, f"{DATA_FOLDER}/{EMPTY}"]


def _hash_files(folder: Path, names: Iterable[str]) -> dict[str, str]:
    """Return the hash of each of these files that exists, by its name relative to `folder`."""
    present = (name for name in names if (folder / name).is_file())
    return {name: xxhash.xxh3_64_hexdigest((folder / name).read_bytes()) for name in present}


def _write_file_manifest(folder: Path, stage: Path, files: Iterable[tuple[str, str]]) -> None:
    """Atomically replace the manifest with these pairs of a name and a hash. A name may occur twice."""
    (stage / MANIFEST).write_text(json.dumps(sorted(files)))
    (stage / MANIFEST).replace(folder / MANIFEST)


def _foreign_file_error(path: Path) -> SpecError:
    return SpecError(f"save() did not write {path}, and would replace it; choose another folder")


def _saved_job_keys(engine: Engine, job: LoadedJob, source: str) -> Keys:
    """Return the keys of a job that resumes the model from the saved store, and reads the folder `source`."""
    keys = model_definition(job)
    root = job.document.root
    keys["source"]["path"] = source
    keys |= {name: root[name] for name in ("serve", "guard", "cluster") if name in root}
    keys["features"] = [
        _resolve_encoder_path(feature, job.code_folder) for feature in keys["features"]
    ]
    keys["train"] = {**keys.get("train", {}), "shards": len(engine.shards)}
    if keys["train"] == {"shards": 1}:  # the section would state only the default
        del keys["train"]
    return {**keys, "store": {"url": STORE}}


def _write_files(engine: Engine, job: LoadedJob, stage: Path, folder: Path, source: str) -> None:
    """Write the empty source, the IDs and the model's Python modules to `stage`, on their way to `folder`."""

    def staging_path(name: str | Path) -> Path:
        (stage / name).parent.mkdir(parents=True, exist_ok=True)
        return stage / name

    draw = job.settings.drawn_negatives
    columns = source_columns(engine.spec.examples, engine.spec.train)
    empty = dict.fromkeys([*columns, *(draw.columns if draw else ())], pa.array([], pa.string()))
    pq.write_table(pa.table(empty), staging_path(f"{source}/{EMPTY}"))

    engine.ids.flush()
    for name, values in engine.ids.values.items():
        pq.write_table(pa.table({"id": values}), staging_path(ids_file_name(name)))

    for name in imported_names(job.document.root):
        if name.startswith("__main__:"):
            warn(
                f"{name} is defined in the main script or notebook, so other programs cannot load the "
                "saved model; move it to a module"
            )
        for path in _module_files(name, job.code_folder):
            # A package that contains the target folder must not be copied into itself.
            if (job.code_folder / path.parts[0]).resolve() not in folder.resolve().parents:
                shutil.copy(job.code_folder / path, staging_path(path))


def _module_files(name: str, folder: Path) -> list[Path]:
    """Return the relative paths of the module or package that defines MODULE:NAME, if it is in `folder`."""
    top = name.partition(":")[0].partition(".")[0]
    is_package = (folder / top / "__init__.py").is_file()
    files = (folder / top).rglob("*") if is_package else [folder / f"{top}.py"]
    return [path.relative_to(folder) for path in files if path.is_file() and path.suffix != ".pyc"]


def _resolve_encoder_path(entry: Keys, folder: Path) -> Keys:
    is_local = "encoder" in entry and (folder / entry["encoder"]).exists()
    return {**entry, "encoder": str(folder / entry["encoder"])} if is_local else entry
