"""The trilith command. Its modules import heavy libraries only when a command runs.

Interface: `main` is the entry point of the console script.
"""

import sys

__all__ = ["main"]


def main() -> None:
    """Run the command. Ctrl-C exits with code 130, even during imports."""
    try:
        from trilith.base.collector import skip_needless_collections

        skip_needless_collections()
        from trilith.cli.app import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
