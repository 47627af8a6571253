"""The options shared by ps-admin commands, and parsers for option values."""

from __future__ import annotations

import inspect
import re
from datetime import MAXYEAR, datetime
from functools import wraps
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base.errors import SpecError
from trilith.base.units import parse_duration, parse_size, timestamp_us
from trilith.cli.admin.exit_codes import exit_on_error
from trilith.cli.admin.session import Session
from trilith.cli.terminal.access_options import OPTIONS, AccessOptions, with_parameters
from trilith.ps.store.removals.ranges import union_ranges
from trilith.ps.stream import EVENT_TIME

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from trilith.ps.store.manifest import Skips

_PANEL = "Target and output"

# The options of every command, by parameter name. Those in OPTIONS are fields of AccessOptions, and the others are
# fields of Session.
_COMMON: dict[str, Any] = {
    "target": Annotated[
        str,
        typer.Option(
            "--target",
            "-t",
            envvar="TRILITH_TARGET",
            metavar="HOST:PORT|STORE",
            help="Admin address of a running job, or the path or URL of a checkpoint store. If a job is "
            "running on the store, the command connects to that job. With --cluster: the job's name, file "
            "or store.",
            rich_help_panel=_PANEL,
        ),
    ],
    "cluster": Annotated[
        str | None,
        typer.Option(
            "--cluster",
            metavar="ADDRESS",
            help="Reach the job through this Ray cluster, from any machine: auto (the running one), "
            "HOST:PORT or ray://HOST:PORT. The job's token and certificates still apply.",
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
            help="Seconds to wait for a response. Default for a job: 20 for status, 600 for changes, "
            "3600 for scaling. A rollback, resharding or failover is awaited while it makes progress. "
            "Default for a store: 60, plus 1 per MiB.",
            rich_help_panel=_PANEL,
        ),
    ],
    "as_json": Annotated[
        bool,
        typer.Option("--json", help="Print the result as JSON.", rich_help_panel=_PANEL),
    ],
}
_DEFAULTS = {"target": "", "as_json": False}

Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]
DryRun = Annotated[bool, typer.Option("--dry-run", help="Preview the change without applying it.")]
TableName = Annotated[
    str | None,
    typer.Option("--table", help="Search only this embedding table."),
]

# A partition name may contain colons and dashes, so it ends at the last colon.
_SKIP = re.compile(r"(?P<partition>.+):(?P<begin>\d+)-(?P<end>\d+)")


def session_command(
    function: Callable[..., None],
    codes: Callable[..., AbstractContextManager[None]] = exit_on_error,
) -> Callable[..., None]:
    """Turn a function that takes a Session into a command with the common options and exit codes.

    codes: The context manager that maps errors to exit codes. It receives `as_json`.
    """

    @wraps(function)
    def command(**arguments: Any) -> None:
        common: dict[str, Any] = {name: arguments.pop(name) for name in _COMMON}
        access = AccessOptions("admin", **{name: common.pop(name) for name in OPTIONS})
        with codes(as_json=common["as_json"]), Session(access=access, **common) as session:
            function(session, **arguments)

    # On the command line, the common options take the place of the function's first parameter.
    _session, *declared = inspect.signature(function).parameters.values()
    return with_parameters(command, declared, _COMMON, _DEFAULTS)


def parse_size_option(text: str) -> int:
    """Parse a size such as 20GiB, 500MB or a plain number into bytes. Raises typer.BadParameter."""
    try:
        return int(text) if _is_number(text) else parse_size(text)
    except ValueError as error:
        raise typer.BadParameter(f"{error}, or a number of bytes") from None


def parse_seconds(text: str) -> float:
    """Parse a duration such as 1h30m or a plain number into seconds. Raises typer.BadParameter."""
    try:
        is_plain_number = _is_number(text.replace(".", "", 1))  # it may have one decimal point
        return float(text) if is_plain_number else parse_duration(text)
    except ValueError as error:
        raise typer.BadParameter(f"{error}, or a number of seconds") from None


def parse_skip_ranges(texts: Sequence[str], times: Sequence[str] = ()) -> Skips:
    """Parse the values of --skip and --skip-time into sorted, merged ranges. Raises SpecError."""
    # Skips maps each partition to its ranges of offsets, and the special key EVENT_TIME to ranges of microseconds.
    ranges: list[Skips] = [{EVENT_TIME: (_parse_time_range(text),)} for text in times]
    for text in texts:
        match = _SKIP.fullmatch(text)
        if match is None:
            raise SpecError(
                f"--skip {text!r} is not PARTITION:BEGIN-END; for instance clicks/0:7000-9000"
            )
        begin = int(match["begin"])
        end = int(match["end"])
        if begin >= end:
            raise SpecError(f"--skip {text!r} is empty; END must be after BEGIN")
        ranges.append({match["partition"]: ((begin, end),)})
    return union_ranges(*ranges)


def _parse_time_range(text: str) -> tuple[int, int]:
    try:
        begin_time, end_time = map(datetime.fromisoformat, text.split("/"))
        begin = timestamp_us(begin_time)
        end = timestamp_us(end_time)
    except ValueError:
        raise SpecError(
            f"--skip-time {text!r} is not BEGIN/END; for instance 2026-12-01T09:00/2026-12-01T11:30"
        ) from None
    if not 0 <= begin < end or end_time.year >= MAXYEAR:
        raise SpecError(
            f"--skip-time {text!r} is invalid; END must be after BEGIN, in the years 1970 to 9998"
        )
    return begin, end


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit()
