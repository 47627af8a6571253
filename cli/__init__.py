"""The trilith command. Its modules import heavy libraries only when a command runs.

Interface: `main` is the entry point of the console script.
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
        from trilith.cli.app import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
