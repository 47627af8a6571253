"""The trilith command. Its modules import heavy libraries only when a command runs.

Interface: `main` is the entry point of the console script.
"""

import sys

from trilith.base.collector import skip_needless_collections

__all__ = ["main"]


def main() -> None:
    """The console script. Ctrl-C ends it with 130 while it loads, too."""
    skip_needless_collections()
    try:
        from trilith.cli.app import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
