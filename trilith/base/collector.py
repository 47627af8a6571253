"""Keep Python's garbage collector from slowing down a command's imports and its exit (docs/design/library.md#start-up)."""

from __future__ import annotations

import atexit
import gc
import sys
import threading

# Set while the collections at exit are skipped. enable_gc_at_exit() clears it for a user's module.
_skips_exit = threading.Event()


def skip_needless_collections() -> None:
    """Stop scanning the objects that imports create, and skip the collections at exit.

    Modules create hundreds of thousands of objects that never become garbage. The collector would scan each of
    them in every generation, and several more times at exit.
    """
    module_count = 0
    is_frozen = False

    def promote_imported_objects(phase: str, _: object) -> None:
        nonlocal module_count, is_frozen
        # Act only before a collection, and only if modules have been imported since the previous one.
        if is_frozen or phase != "start" or module_count == len(sys.modules):
            return
        module_count = len(sys.modules)
        # Frozen objects, as in a fork server, must stay frozen. Counting them again would be slow.
        is_frozen = gc.get_freeze_count() > 0
        if not is_frozen:
            # Move all objects to the oldest generation, where a full collection still finds any garbage.
            gc.freeze()
            gc.unfreeze()

    gc.callbacks.append(promote_imported_objects)
    atexit.register(gc.freeze)  # the collections at exit skip frozen objects
    _skips_exit.set()


def exclude_imports_from_collections() -> None:
    """Keep the objects created so far out of all collections, unless a user's module has been imported."""
    if _skips_exit.is_set():
        gc.freeze()


def enable_gc_at_exit() -> None:
    """Restore the collections at exit. A user's module may rely on them, for example to flush its files."""
    atexit.unregister(gc.freeze)
    _skips_exit.clear()
