"""The ps-admin command. Its modules import heavy libraries only when a command needs them.

Interface: `main` is the entry point. The trilith command reuses `options`, `screen` and `session.Session`.
"""

from trilith import cli

__all__ = ["main"]


def main() -> None:
    cli.main("trilith.cli.admin.app")
