"""Move a served module from PyTorch to ONNX Runtime in the background (docs/design/pytorch.md#export)."""

from __future__ import annotations

import fcntl
import itertools
import logging
import os
import pickle
import threading
from contextlib import contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING

from trilith.base.clock import SystemClock
from trilith.base.system import has_memory_files, memory_file
from trilith.model.errors import ModelError
from trilith.model.models.pytorch.checked_runtime import FALLBACK, CheckedRuntime
from trilith.model.models.pytorch.export import Runtime, export_in_subprocess, verify_graph
from trilith.model.models.pytorch.fingerprint import graph_key
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.graphs import StoredGraphs

if TYPE_CHECKING:
    from collections.abc import Iterator

    from trilith.model.models.pytorch.module import ModuleSpec

logger = logging.getLogger(__name__)

# An export takes over ten CPU seconds and saves about a millisecond per batch, so a brief run never repays it.
# It starts after this many batches in PyTorch. The later counts retry after a transient error.
_EXPORT_AT_BATCHES = (1_000, 10_000, 100_000)
# The store URL of each server that runs in this process. A fork server has none, and so starts no threads.
_stores: list[str | None] = []
_modules: dict[ModuleSpec, _ServedModule] = {}


class _ServedModule:
    """The state of one graph in a process. `runtime` is None until the graph is loaded.

    Only load() changes `runtime` and `_is_settled`, under `_loading`. Request threads read `runtime` without the lock,
    which is safe because it is assigned only once, to a complete object. The module is *settled* once it has a runtime
    or a reason that it has no graph. After an error, it stays unsettled, so that a later load() tries again.
    """

    def __init__(self, spec: ModuleSpec) -> None:
        self.runtime: CheckedRuntime | None = None
        self.batches = itertools.count(1)
        self._spec = spec
        self._key = graph_key(spec)
        self._is_settled = False
        self._loading = threading.Lock()
        # Forked processes inherit this file, so they share an export even without a writable store.
        self._file = memory_file("onnx-graph") if has_memory_files() else None

    def load(self, store: str | None, *, may_export: bool) -> None:
        """Start the runtime from a stored or newly exported graph. Logs a warning on failure."""
        with self._loading:
            if self._is_settled:
                return
            try:
                result = self._find_graph(store, may_export=may_export)
                if isinstance(result, bytes):
                    self.runtime = CheckedRuntime(self._spec, Runtime(self._spec, result))
                elif result is not None:
                    logger.warning(FALLBACK, result)
                self._is_settled = result is not None
            except (ModelError, OSError, MemoryError) as error:
                logger.warning(FALLBACK, str(error) or type(error).__name__)

    def _find_graph(self, store: str | None, *, may_export: bool) -> bytes | str | None:
        """Return the graph, the reason that the module has none, or None if it has not been exported."""
        if store is None:
            return self._export() if may_export else None
        graphs = _stored_graphs(store)
        return (
            graphs.read_or_export(self._key, self._export) if may_export else graphs.read(self._key)
        )

    def _export(self) -> bytes | str:
        """Return the graph or the reason that the module has none. Processes that share `_file` export only once."""
        if self._file is None:  # such a system serves from one process
            return export_in_subprocess(self._spec, self._key)
        result: bytes | str
        fcntl.lockf(self._file, fcntl.LOCK_EX)
        try:
            result = pickle.loads(os.pread(self._file, os.fstat(self._file).st_size, 0))  # noqa: S301
        except EOFError, pickle.UnpicklingError:  # no process has finished the export
            result = export_in_subprocess(self._spec, self._key)
            os.pwrite(self._file, pickle.dumps(result), 0)
        finally:
            fcntl.lockf(self._file, fcntl.LOCK_UN)
        return result


def _stored_graphs(store: str) -> StoredGraphs:
    return StoredGraphs(cache(partial(open_location, store)), SystemClock(), threading.Event().wait)


@contextmanager
def serving_from(store: str | None) -> Iterator[None]:
    """Let this process load and export graphs while a server runs. `store` is the URL of its job's store."""
    _stores.append(store)
    try:
        yield
    finally:
        _stores.remove(store)


def start_runtime(spec: ModuleSpec) -> None:
    """Register a module that ONNX Runtime should serve. This starts no thread, so the process may still fork."""
    if spec not in _modules:
        try:
            _modules.setdefault(spec, _ServedModule(spec))
        except (ModelError, OSError) as error:
            logger.warning(FALLBACK, error)


def get_runtime(spec: ModuleSpec) -> CheckedRuntime | None:
    """Return the runtime for a module's next batch, or None if PyTorch must run it. Never waits."""
    module = _modules.get(spec)
    if module is None:
        return None

    # The first batch looks for a stored graph. A slice is safe if another thread empties the list.
    latest_store = _stores[-1:]
    if module.runtime is None and latest_store:
        batches = next(module.batches)
        may_export = batches in _EXPORT_AT_BATCHES
        if may_export or batches == 1:
            load = partial(module.load, latest_store[0], may_export=may_export)
            threading.Thread(target=load, name="onnx-graph", daemon=True).start()
    return module.runtime


def store_graph(spec: ModuleSpec, store: str) -> None:
    """Export a module into a store, unless that has its graph. Logs a warning on failure."""
    try:
        key = graph_key(spec)
        export = partial(export_in_subprocess, spec, key)
        # The claim of a server that was stopped would block the command for up to 20 minutes.
        result = _stored_graphs(store).read_or_export(key, export, claims=False)
    except (ModelError, OSError) as error:
        result = str(error)
    if isinstance(result, str):
        logger.warning("%s. Servers will start with PyTorch", result)


def load_runtimes() -> None:
    """Export all registered modules now, and wait for their runtimes, as a benchmark must."""
    for module in list(_modules.values()):
        module.load(None, may_export=True)


@cache
def onnx_graph(spec: ModuleSpec) -> bytes:
    """Return the module's verified ONNX graph. The first call takes many seconds. Raises ModelError."""
    result = export_in_subprocess(spec, None)
    if isinstance(result, str):
        raise ModelError(result)
    verify_graph(spec, result)  # its files may have changed since this process imported them
    return result
