"""The trilith command. Its modules import heavy libraries only when a command runs.

Interface: `main` is the entry point of the console script.
"""

import sys
from importlib import import_module

__all__ = ["main"]


def main(app: str = "trilith.cli.app") -> None:
    """Run the command in the module `app`. Ctrl-C exits with code 130, even during imports."""
    try:
        from trilith.base.collector import skip_needless_collections

        skip_needless_collections()
        import_module(app).main()
    except KeyboardInterrupt:
        sys.exit(130)
