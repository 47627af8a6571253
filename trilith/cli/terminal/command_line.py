"""Remove secrets from this process's command line.

Every user of the machine can read the command line, and Ray shows it on its dashboard.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from trilith.base.redaction import HIDDEN, printable_url

if TYPE_CHECKING:
    from collections.abc import Sequence

_TOKEN = "--token"  # noqa: S105  # the option's name


def hide_secrets() -> None:
    """Rewrite the command line if it holds a token or the credentials of a URL."""
    shown = without_secrets(sys.argv)
    if shown != sys.argv:
        from setproctitle import setproctitle

        setproctitle(" ".join(shown))


def without_secrets(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with tokens and URL credentials masked."""
    shown = []
    before = ""
    for argument in arguments:
        name, sign, value = argument.partition("=")
        if before == _TOKEN or (name == _TOKEN and sign):
            shown.append(f"{name}={HIDDEN}" if before != _TOKEN else HIDDEN)
        elif name.startswith("-") and sign:
            shown.append(f"{name}={printable_url(value)}")
        else:
            shown.append(printable_url(argument))
        before = argument
    return shown
