"""Options of commands: the common ones (which job or store, token, JSON) and texts they parse."""

from __future__ import annotations

import inspect
import re
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base.errors import SpecError
from trilith.base.units import parse_duration, parse_size
from trilith.cli.admin.exit_codes import exit_codes
from trilith.cli.admin.session import Session
from trilith.cli.terminal.access_options import OPTIONS, Access, with_parameters

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from trilith.ps.store.manifest import Skips

_PANEL = "Target and output"

_COMMON: dict[str, Any] = {
    "target": Annotated[
        str,
        typer.Option(
            "--target",
            "-t",
            envvar="TRILITH_TARGET",
            metavar="HOST:PORT|STORE",
            help="A running job, or the URL or path of a store. If a job holds the store's "
            "lease, the job is asked.",
            show_default=False,
            rich_help_panel=_PANEL,
        ),
    ],
    **OPTIONS,
    "timeout_s": Annotated[
        float | None,
        typer.Option(
            "--timeout",
            min=0.001,
            metavar="SECONDS",
            help="How long to wait for an answer. Default: for a job, 20 s for its status, 600 s for a "
            "change and an hour for resharding; for a store, 60 s and a second for every MiB.",
            show_default=False,
            rich_help_panel=_PANEL,
        ),
    ],
    "as_json": Annotated[
        bool,
        typer.Option("--json", help="Print one JSON object.", rich_help_panel=_PANEL),
    ],
}
_ABSENT = {"target": "", "as_json": False}

Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Say what it would do; do nothing.")]
TableName = Annotated[
    str | None, typer.Option("--table", help="In this table only.", show_default=False)
]

# The partition may have colons and dashes itself: it ends at the last colon.
_SKIP = re.compile(r"(?P<partition>.+):(?P<begin>\d+)-(?P<end>\d+)")


def on_target(
    function: Callable[..., None], codes: Callable[..., AbstractContextManager[None]] = exit_codes
) -> Callable[..., None]:
    """Make a command from a function of a session: add the common options and the exit codes.

    codes: of another program; given as_json, whether an error is an object on standard output as well.
    """

    @wraps(function)
    def command(**given: Any) -> None:
        common: dict[str, Any] = {name: given.pop(name) for name in _COMMON}
        access = Access("admin", **{name: common.pop(name) for name in OPTIONS})
        with codes(as_json=common["as_json"]), Session(access=access, **common) as session:
            function(session, **given)

    own = list(inspect.signature(function).parameters.values())[1:]
    return with_parameters(command, own, _COMMON, _ABSENT)


def size_of(text: str) -> int:
    """Bytes of 20GiB, 500MB, or a number of bytes. Raises typer.BadParameter."""
    try:
        return int(text) if _is_number(text) else parse_size(text)
    except ValueError as error:
        raise typer.BadParameter(f"{error}, or a number of bytes") from None


def seconds_of(text: str) -> float:
    """Seconds of 30s, 1h30m, 7d, or a number of seconds. Raises typer.BadParameter."""
    try:
        return float(text) if _is_number(text.replace(".", "", 1)) else parse_duration(text)
    except ValueError as error:
        raise typer.BadParameter(f"{error}, or a number of seconds") from None


def skips_of(texts: Sequence[str]) -> Skips:
    """The ranges of PARTITION:BEGIN-END texts, sorted, with overlapping ones joined.

    Raises SpecError for any other text, and for an empty range.
    """
    found: dict[str, list[tuple[int, int]]] = {}
    for text in texts:
        match = _SKIP.fullmatch(text)
        if match is None:
            raise SpecError(
                f"--skip {text!r} is not PARTITION:BEGIN-END; for instance clicks/0:7000-9000"
            )
        begin, end = int(match["begin"]), int(match["end"])
        if begin >= end:
            raise SpecError(f"--skip {text!r} is empty; END must be after BEGIN")
        found.setdefault(match["partition"], []).append((begin, end))
    return {partition: _joined(ranges) for partition, ranges in found.items()}


def _joined(ranges: list[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    joined: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if joined and begin <= joined[-1][1]:
            joined[-1] = (joined[-1][0], max(end, joined[-1][1]))
        else:
            joined.append((begin, end))
    return tuple(joined)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit()
