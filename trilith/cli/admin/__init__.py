"""The ps-admin command. Its modules import heavy libraries only when a command needs them.

Interface: `main` is the entry point. The trilith command reuses `options`, `screen` and `session.Session`.
"""

import sys

__all__ = ["main"]


def main() -> None:
    """Run the command. Ctrl-C exits with code 130, even during imports."""
    try:
        from trilith.base.collector import skip_needless_collections

        skip_needless_collections()
        from trilith.cli.admin.app import main as run

        run()
    except KeyboardInterrupt:
        sys.exit(130)
