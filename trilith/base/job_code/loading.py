"""Load a module from the copy of its file."""

from __future__ import annotations

import linecache
from importlib.abc import SourceLoader
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import decode_source, spec_from_file_location
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.resources.abc import TraversableResources
    from types import ModuleType

    from trilith.base.job_code.files import CodeFile


def module_spec(file: CodeFile, search_path: Sequence[str] | None) -> ModuleSpec | None:
    """Return the spec that imports a copy. `search_path` is the __path__ of the module's package, if it has one.

    The module keeps the path of its original, so that it finds the data files and compiled modules next to that. If
    this machine has the module only at another path, the module gets that path.
    """
    local = PathFinder.find_spec(file.module, search_path)

    if file.is_namespace:
        other_directories = (local and local.submodule_search_locations) or ()
        spec = ModuleSpec(file.module, None, is_package=True)
        spec.submodule_search_locations = [file.path, *other_directories]
        return spec

    path = Path(file.path)
    local_path = Path(local.origin) if local and local.origin else None
    if local_path is not None and local_path.name == path.name and not path.exists():
        path = local_path
    return spec_from_file_location(file.module, path, loader=_CopyLoader(str(path), file.source))


class _CopyLoader(SourceLoader):
    """Runs a module's source from memory. It neither reads nor writes cached bytecode."""

    def __init__(self, path: str, source: bytes) -> None:
        self.path = path
        self._source = source

    def get_filename(self, fullname: str) -> str:
        del fullname
        return self.path

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else Path(path).read_bytes()

    def get_resource_reader(self, fullname: str) -> TraversableResources:
        from importlib.resources.readers import FileReader

        del fullname
        return FileReader(self)  # type: ignore[arg-type]  # it needs only `path`

    def exec_module(self, module: ModuleType) -> None:
        # Tracebacks and inspect.getsource() read these lines. An entry without a time is never compared with the disk.
        lines = [f"{line}\n" for line in decode_source(self._source).split("\n")]
        linecache.cache[self.path] = (len(self._source), None, lines, self.path)
        super().exec_module(module)
