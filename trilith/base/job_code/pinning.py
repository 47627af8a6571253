"""Make this process import a job's modules from a copy, so that no later edit of their files changes a run.

A process that imports a job's module from the disk *pins* a copy of it and of the files that it needs. It passes
pinned_code() to its children, which call pin_code(). Python has one set of modules per process, so the pins are global.

A pin ends if one of its modules is removed from sys.modules. A pin of this machine's files also ends at a reload, so
that a notebook sees its edits.
"""

from __future__ import annotations

import linecache
import sys
from contextvars import ContextVar
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from trilith.base.job_code.collecting import collect_code
from trilith.base.job_code.files import JobCode
from trilith.base.job_code.loading import module_spec

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from trilith.base.job_code.files import Entry


@dataclass(slots=True)
class _Pin:
    """The copy from which an entry is imported.

    is_received: Whether the copy came from pin_code(), instead of this machine's files.
    loaded: The copy's modules that were imported when record_loaded() was last called.
    known_submodules: The result of _loaded_submodules() when the copy was taken.
    """

    code: JobCode
    is_received: bool
    known_submodules: set[str]
    loaded: dict[str, ModuleType] = field(default_factory=dict)

    def record_loaded(self) -> None:
        self.loaded = {
            name: sys.modules[name] for name in self.code.by_module if name in sys.modules
        }

    def has_ended(self) -> bool:
        return any(sys.modules.get(name) is not module for name, module in self.loaded.items())


# The newest pin is last. No lock guards this, because it could deadlock with the locks of Python's imports.
_pins: dict[Entry, _Pin] = {}
# This is set while an entry without a pin is imported. Another job's copy must not hide that entry's files.
_reads_disk = ContextVar("reads_disk", default=False)


def import_entry(entry: Entry) -> ModuleType:
    """Import a job's module from its pinned copy, or else from the disk, and pin it. Raises as the module does."""
    pin = _current_pins().get(entry)
    earlier_modules = set() if pin else set(sys.modules)

    # Compiled modules are never copied, so the folder is searched even if there is a pin.
    sys.path.insert(0, entry.folder)
    reading = _reads_disk.set(pin is None)
    try:
        module = import_module(entry.module)
    finally:
        _reads_disk.reset(reading)
        sys.path.remove(entry.folder)

    if pin is None:
        new_modules = set(sys.modules) - earlier_modules
        _add_pin(entry, collect_code(entry, also=new_modules), is_received=False)
    else:
        pin.record_loaded()
    return module


def pin_entries(entries: Collection[Entry]) -> JobCode:
    """Pin the entries, and return their copy. An entry that has been imported keeps its pinned files."""
    for entry in entries:
        pin = _current_pins().get(entry)
        if pin is None or entry.module not in pin.loaded:
            _add_pin(entry, collect_code(entry), is_received=False)
            continue

        # The module may have imported more files since it was pinned, by names that it has computed.
        new_submodules = _loaded_submodules(entry, pin.code) - pin.known_submodules
        if new_submodules and not pin.code.is_edited():
            code = collect_code(entry, also=[*pin.code.by_module, *new_submodules])
            _add_pin(entry, code, is_received=False)
    return _merge_pins(entries)


def pin_code(code: JobCode) -> None:
    """Import from another process's copy from now on. Modules of which another version is pinned are unloaded."""

    def has_other_version(pin: _Pin) -> bool:
        shared = pin.code.by_module.keys() & code.by_module.keys()
        return not shared.isdisjoint(pin.code.changed_modules(code))

    _release(has_other_version, unloads=True)
    for entry in code.entries:
        _add_pin(entry, code, is_received=True)


def pinned_code() -> JobCode:
    """Return all code that this process has pinned, for a child process."""
    return _merge_pins(_current_pins())


def unload_edited(entries: Collection[Entry]) -> None:
    """Unload the entries whose files have been edited since they were pinned, so that they are imported again."""

    def is_edited(pin: _Pin) -> bool:
        is_wanted = any(entry in entries for entry in pin.code.entries)
        return is_wanted and pin.code.is_edited()

    _release(is_edited, unloads=True)


def is_received(entry: Entry) -> bool:
    """Return whether an entry is imported from another process's copy, whatever this machine's files contain."""
    pin = _current_pins().get(entry)
    return pin is not None and pin.is_received


def read_source(path: Path) -> bytes:
    """Return the pinned copy of a file, or else its contents on the disk. Raises OSError."""
    for file in pinned_code().files:
        loaded_path = getattr(sys.modules.get(file.module), "__file__", None)
        if str(path) in (file.path, loaded_path):
            return file.source
    return path.read_bytes()


def _add_pin(entry: Entry, code: JobCode, *, is_received: bool) -> None:
    pin = _Pin(code, is_received, _loaded_submodules(entry, code))
    pin.record_loaded()
    _pins[entry] = pin
    if code.files and _PinFinder not in sys.meta_path:
        sys.meta_path.insert(0, _PinFinder)


def _loaded_submodules(entry: Entry, code: JobCode) -> set[str]:
    """Return the imported modules of the copy's packages that are next to the job file."""
    folder = Path(entry.folder).absolute()
    packages = {file.module for file in code.files if file.directory == str(folder / file.module)}
    if not packages:
        return set()
    return {name for name in sys.modules.copy() if name.partition(".")[0] in packages}


def _current_pins() -> dict[Entry, _Pin]:
    _release(_Pin.has_ended, unloads=False)
    return _pins.copy()


def _merge_pins(entries: Collection[Entry]) -> JobCode:
    """Combine the copies of these entries. The newest wins, as in _PinFinder."""
    newest_first = reversed(_current_pins().items())
    return JobCode.merge(pin.code for entry, pin in newest_first if entry in entries)


def _release(applies: Callable[[_Pin], bool], *, unloads: bool) -> None:
    """End the pins to which a condition applies. With `unloads`, also remove their modules from sys.modules."""
    for entry, pin in _pins.copy().items():
        if not applies(pin):
            continue
        _pins.pop(entry, None)
        for file in pin.code.files:
            linecache.cache.pop(file.path, None)
            if unloads:
                sys.modules.pop(file.module, None)


class _PinFinder:
    """The finder on sys.meta_path that imports the pinned modules."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        is_pinned = any(name in pin.code.by_module for pin in _pins.copy().values())
        if not is_pinned or _reads_disk.get():
            return None

        is_reload = target is not None
        if is_reload:
            _release(lambda pin: name in pin.code.by_module and not pin.is_received, unloads=False)
        file = pinned_code().by_module.get(name)
        return None if file is None else module_spec(file, path)
