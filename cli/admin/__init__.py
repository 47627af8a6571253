"""The ps-admin command. Its modules import heavy libraries only when a command needs them.

Interface: `main` is the entry point. The trilith command reuses `options`, `screen` and `session.Session`.
"""

import sys

__all__ = ["main"]


def main() -> None:
    """The console script. Ctrl-C ends it with 130 while it loads, too."""
    try:
        from trilith.base.collector import skip_needless_collections
        from trilith.base.dataclass_cache import cache_dataclass_methods

        skip_needless_collections()
        cache_dataclass_methods()
        from trilith.cli.admin.app import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
