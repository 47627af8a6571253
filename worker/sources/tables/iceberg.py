"""Iceberg tables, read by the library pyiceberg: their files, what was deleted, and what columns are called."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from trilith.worker.errors import SourceSpecError
from trilith.worker.sources.files import DataFile
from trilith.worker.sources.tables.lake_table import LakeTable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.ps.arrays import I64
    from trilith.worker.sources.constant_columns import Constants

_FIELD_ID = b"PARQUET:field_id"
# No file has a column of this name.
_NOWHERE = "\0"


def open_iceberg(metadata: str, filesystem: Any, root: str) -> LakeTable:
    """The version of a table that a metadata file tells of; `root` is the table's folder in its file system.

    Raises ImportError without the library, SourceSpecError for what nobody here can read, and what the library raises.
    """
    from pyiceberg.io.pyarrow import schema_to_pyarrow
    from pyiceberg.table import StaticTable

    # So it finds servers and credentials as our own file systems do.
    properties = {"py-io-impl": "pyiceberg.io.fsspec.FsspecFileIO"}
    table: Any = StaticTable.from_metadata(filesystem.unstrip_protocol(metadata), properties)
    table.io = copy = _Copy(table, filesystem, root)
    tasks = list(table.scan().plan_files())
    if other := {task.file.file_format.name for task in tasks} - {"PARQUET"}:
        raise SourceSpecError(f"it has files of format {', '.join(other)}; rewrite them as Parquet")
    if added := [one.name for one in table.schema().fields if one.initial_default is not None]:
        raise SourceSpecError(
            f"older records have the value of {', '.join(added)} from its default, which is not read here; rewrite them"
        )
    urls = [task.file.file_path for task in tasks]
    paths = {url: _path(filesystem, copy.url_of(url)) for url in urls}
    files = [
        DataFile(path.removeprefix(f"{root}/"), path, filesystem) for path in sorted(paths.values())
    ]
    deletes = {one.file_path: one for task in tasks for one in task.delete_files}
    constants = {paths[task.file.file_path]: _constants(table, task.file) for task in tasks}
    return LakeTable(
        files,
        schema_to_pyarrow(table.schema(), include_field_ids=False),
        _Names(table).stored,
        lambda file: constants[file.path],
        deleted_records(table.io, deletes.values(), paths),
    )


class _Copy:
    """A FileIO for a table that may have been copied or moved: its log names every file where it was written.

    A folder of the table is read here if the first file that is asked for in it is here.
    """

    def __init__(self, table: Any, filesystem: Any, root: str) -> None:
        self._io = table.io
        self._filesystem = filesystem
        self._root = root
        self._written_at = f"{table.metadata.location.rstrip('/')}/"
        self._is_here: dict[str, bool] = {}

    def new_input(self, location: str) -> Any:
        return self._io.new_input(self.url_of(location))

    def url_of(self, written: str) -> str:
        """Where a file is that the log names."""
        name = written.removeprefix(self._written_at)
        here, folder = f"{self._root}/{name}", name.rpartition("/")[0].partition("/")[0]
        if name == written or _path(self._filesystem, written) == here:
            return written
        if folder not in self._is_here:
            self._is_here[folder] = self._filesystem.exists(here)
        return str(self._filesystem.unstrip_protocol(here)) if self._is_here[folder] else written

    def __getattr__(self, name: str) -> Any:
        return getattr(self._io, name)


class _Names:
    """What files call the columns of a table, which are known by numbers."""

    def __init__(self, table: Any) -> None:
        from pyiceberg.schema import index_name_by_id

        self._schema = table.schema()
        # Every name that a column had, and every column that had a name.
        self._names, self._ids = defaultdict(set), defaultdict(set)
        for schema in table.schemas().values():
            for number, name in index_name_by_id(schema).items():
                self._names[number].add(name)
                self._ids[name].add(number)

    def stored(self, file: DataFile, select: Sequence[str]) -> Sequence[str]:
        numbers = {name: self._number(name) for name in select}
        if all(
            number is None or (len(self._names[number]) == 1 and len(self._ids[name]) == 1)
            for name, number in numbers.items()
        ):
            return select
        with file.open() as raw:
            own = _by_number(pq.read_schema(raw))
        if not own:  # written before the table was one: names are all there is
            return select
        return [
            name if number is None else own.get(number, f"{_NOWHERE}{name}")
            for name, number in numbers.items()
        ]

    def _number(self, name: str) -> int | None:
        try:
            number: int = self._schema.find_field(name).field_id
        except ValueError:  # a key of a map, say
            return None
        return number


def _by_number(fields: Iterable[pa.Field[Any]], prefix: str = "") -> dict[int, str]:
    """The names of the columns of a file, members of structs among them, by their numbers."""
    found = {}
    for one in fields:
        kind: Any = one.type
        name = prefix + one.name
        number = (one.metadata or {}).get(_FIELD_ID)
        if number is not None:
            found[int(number)] = name
        while pa.types.is_list(kind) or pa.types.is_large_list(kind):
            kind = kind.value_type
        if pa.types.is_struct(kind):
            found |= _by_number([kind.field(i) for i in range(kind.num_fields)], f"{name}.")
    return found


def _constants(table: Any, file: Any) -> Constants:
    """What a file's partition says of all its records: files that others wrote need not hold it."""
    from pyiceberg.transforms import IdentityTransform

    found = {}
    for place, one in enumerate(table.specs()[file.spec_id].fields):
        if not isinstance(one.transform, IdentityTransform):
            continue
        name = table.schema().find_column_name(one.source_id)
        if name is not None:
            value = file.partition[place]
            kind = table.schema().find_type(one.source_id)
            text = None if value is None else one.transform.to_human_string(kind, value)
            found[name] = pa.scalar(text, pa.string())
    return found


def deleted_records(io: Any, deletes: Iterable[Any], paths: Mapping[str, str]) -> Mapping[str, I64]:
    """By path, the ordinals of the records that delete files rule out. paths: of files by their URLs."""
    from pyiceberg.table.deletion_vector import deletion_vectors_from_puffin_file
    from pyiceberg.table.puffin import PuffinFile

    found: dict[str, list[I64]] = defaultdict(list)
    for one in deletes:
        with io.new_input(one.file_path).open() as raw:
            if one.file_format.name == "PUFFIN":
                for vector in deletion_vectors_from_puffin_file(PuffinFile(raw.read())):
                    found[vector.referenced_data_file].append(vector.to_vector().to_numpy())
                continue
            table: Any = pq.read_table(raw, columns=["file_path", "pos"])
        for path in table["file_path"].unique().to_pylist():
            rows = pa.compute.equal(table["file_path"], path)
            found[path].append(table["pos"].filter(rows).to_numpy())
    return {
        paths[path]: np.unique(np.concatenate(own)) for path, own in found.items() if path in paths
    }


def _path(filesystem: Any, url: str) -> str:
    path: str = filesystem._strip_protocol(url)  # noqa: SLF001
    return path
