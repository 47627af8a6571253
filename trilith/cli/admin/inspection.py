"""The `ps-admin inspect` and `ps-admin diff` commands.

A feature ID (fid) has 64 bits: a 16-bit slot, which is its feature's namespace, above a 48-bit identity of the value.
"""

from __future__ import annotations

import re
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base import formatting
from trilith.base.errors import SpecError
from trilith.cli.admin.options import TableName, session_command
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.session import Session  # noqa: TC001  # session_command reads it
from trilith.ps.stream import display_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import RenderableType

    from trilith.ps.block.row_order import RowOrder
    from trilith.ps.status import InspectedRow, InspectedSlot
    from trilith.ps.store.reading.diff import CheckpointDiff

IDENTITY_BITS = 48
_LAST_FID = (1 << 64) - 1
_LAST_SLOT = (1 << 16) - 1
_LAST_IDENTITY = (1 << IDENTITY_BITS) - 1
# A fid or slot number has at most 20 digits.
_FID = re.compile(r"[0-9]{1,20}")
_NUMBER = re.compile(r"[+-]?[0-9]+")
# SLOT:VALUE, such as 3:Drama.
_PAIR = re.compile(r"([0-9]{1,5}):(.*)", re.DOTALL)
# An integer without leading zeros is its own identity if it fits into 48 bits, which hold at most 15 digits.
# Other values are hashed.
_INTEGER = re.compile(r"0|[1-9][0-9]{0,14}")
_WEIGHTS_SHOWN = 8

_HELP = """Show the embedding of one ID, or summarize the embeddings of one feature.

\b
Examples:
  ps-admin inspect fid 3:42
  ps-admin inspect slot 3
"""

inspect_app = typer.Typer(help=_HELP, no_args_is_help=True)

AtCheckpoint = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="EPOCH|NAME",
        help="Read this checkpoint (epoch number or snapshot name) instead of the current model.",
    ),
]
First = Annotated[str, typer.Argument(metavar="A", help="First checkpoint's epoch or name.")]
Second = Annotated[str, typer.Argument(metavar="B", help="Second checkpoint's epoch or name.")]


@inspect_app.command("fid")
@session_command
def inspect_fid(
    session: Session,
    fid: Annotated[
        str,
        typer.Argument(
            metavar="FID|SLOT:VALUE|FEATURE:VALUE",
            help="A 64-bit feature ID (fid), or a slot number or feature name with a raw value, such as "
            "genre:Drama.",
        ),
    ],
    table: TableName = None,
    at: AtCheckpoint = None,
) -> None:
    """Show an ID's weights, optimizer state, last-seen and expiry times, count and statistics.

    Write VALUE as it appears in the data. Run trilith job validate to see each feature's slot number. If the
    ID has no embedding yet, the initial weights are shown (random ones only for a running job). With --at, or
    if no job is running, the command reads a checkpoint.

    \b
    Examples:
      ps-admin inspect fid 3:42
      ps-admin inspect fid genre:Drama
      ps-admin inspect fid 844424930131010 --table users --json
      ps-admin inspect fid 3:42 --at 1100 -t runs/clicks/store
    """
    feature, _, value = fid.partition(":")
    names_feature = bool(feature and value) and not feature.isdigit()
    if names_feature:
        # The job or store replaces this slot with that of the named feature.
        number = parse_fid(f"0:{value}")
        feature_name = feature
    else:
        number = parse_fid(fid)
        feature_name = None

    job = session.running_job_client() if at is None else None
    with show_progress("reading"):
        if job is not None:
            rows = job.inspect_fid(number, table, feature_name)
        else:
            rows = session.store().inspect_fid(number, table, feature_name, at=at)
    response = {"rows": [row_to_json(row) for row in rows]}
    session.show(response, lambda: _render_rows(rows))


@inspect_app.command("slot")
@session_command
def inspect_slot(
    session: Session,
    slot: Annotated[
        str, typer.Argument(metavar="SLOT|FEATURE", help="A feature name or its slot number.")
    ],
    table: TableName = None,
    rows: Annotated[int, typer.Option(min=0, max=10_000, help="Embeddings to show.")] = 10,
    heaviest: Annotated[
        bool, typer.Option("--heaviest", help="Show the largest embeddings, not the most recent.")
    ] = False,
    at: AtCheckpoint = None,
) -> None:
    """Summarize a feature's embeddings: their number, last-seen times, and some examples.

    By default, the examples are the most recently seen IDs. --heaviest selects them by the norm of their
    weights, which in logistic regression is the absolute weight.

    \b
    Examples:
      ps-admin inspect slot 3
      ps-admin inspect slot user
      ps-admin inspect slot 3 --rows 100 --json
      ps-admin inspect slot 3 --heaviest
      ps-admin inspect slot 3 --at 1100 -t runs/clicks/store
    """
    chosen = parse_slot(slot)
    job = session.running_job_client() if at is None else None
    order: RowOrder = "weight" if heaviest else "seen"
    with show_progress("reading the rows of the slot"):
        if job is not None:
            slots = job.inspect_slot(chosen, table, rows, order)
        else:
            slots = session.store().inspect_slot(chosen, table, rows, order, at=at)
    session.show(slots_to_json(slots), lambda: render_slots(slots))


@session_command
def diff(session: Session, a: First, b: Second) -> None:
    """Compare two checkpoints: added, removed and changed embeddings, and dense weights.

    This command reads the store directly, and is safe while a job is running.

    \b
    Examples:
      ps-admin diff 1100 1200 -t runs/clicks/store
      ps-admin diff before-launch 1200 -t s3://models/clicks --json
    """
    with show_progress("comparing") as step:
        report = session.store().diff(a, b, on_progress=step)
    session.show(report, lambda: _render_diff(report))


def parse_fid(text: str) -> int:
    """Parse a feature ID given as an integer or as SLOT:VALUE. Raises SpecError."""
    if _FID.fullmatch(text) and int(text) <= _LAST_FID:
        return int(text)

    pair = _PAIR.fullmatch(text)
    if pair is None or int(pair[1]) > _LAST_SLOT:
        raise SpecError(
            f"{text!r} is not a feature ID (fid): give a 64-bit integer, or SLOT:VALUE such as 3:42 or "
            f"3:Drama, where SLOT is a number up to {_LAST_SLOT} or a feature name"
        )

    slot = int(pair[1])
    value = pair[2]
    if _INTEGER.fullmatch(value) and int(value) <= _LAST_IDENTITY:
        return slot << IDENTITY_BITS | int(value)
    # Imported late because it takes longer to load than the rest of the command.
    from trilith.model.fids import make_fid

    return make_fid(slot, value)


def parse_slot(text: str) -> int | str:
    """Parse a slot number, or return a feature name as is. Raises SpecError if out of range."""
    if not _NUMBER.fullmatch(text):
        return text
    if _FID.fullmatch(text) and int(text) <= _LAST_SLOT:
        return int(text)
    raise SpecError(f"slot {text} does not exist; slots are 0 to {_LAST_SLOT}")


def row_to_json(row: InspectedRow) -> dict[str, Any]:
    """Convert an embedding row to a JSON object, adding `identity`: the feature ID without its slot bits."""
    return {**asdict(row), "identity": row.fid & _LAST_IDENTITY}


def slots_to_json(slots: Sequence[InspectedSlot]) -> dict[str, Any]:
    return {
        "slots": [
            {**asdict(slot), "examples": [row_to_json(row) for row in slot.examples]}
            for slot in slots
        ]
    }


def _render_rows(rows: Sequence[InspectedRow]) -> RenderableType:
    from trilith.cli.admin import screen

    if not rows:
        return "no table has the slot of this feature ID"
    table = screen.make_table(
        "table", "fid", "present", "shard", "last seen", "expires", "counted", "weights", "state",
        text=("table", "weights", "state"), times=("last seen", "expires"),
    )  # fmt: skip
    for row in rows:
        table.add_row(
            row.table,
            screen.format_row_id(row),
            "row" if row.present else "no row",
            str(row.shard),
            _format_time(row.last_seen_s),
            _format_time(row.expires_s),
            formatting.format_number(row.occurrences),
            _format_floats(row.weights),
            _format_floats(row.state),
        )

    # `counted` describes an ID's statistics. An ID may be listed for several tables, but gets one line.
    statistics = {
        row.fid: f"{screen.format_row_id(row)}: {row.counted}" for row in rows if row.counted
    }
    if not statistics:
        return table
    from rich.console import Group
    from rich.text import Text

    return Group(table, Text("statistics from the stream", "bold"), *map(Text, statistics.values()))


def _format_time(at_s: int | None) -> str:
    return formatting.format_timestamp(None if at_s is None else at_s * 1_000_000)


def _format_floats(values: Sequence[float]) -> str:
    shown = " ".join(f"{value:.4g}" for value in values[:_WEIGHTS_SHOWN])
    omitted = len(values) - _WEIGHTS_SHOWN
    return f"{shown} and {omitted} more" if omitted > 0 else shown


def render_slots(slots: Sequence[InspectedSlot]) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    if not slots:
        return "no table has that slot"
    parts: list[RenderableType] = []
    for slot in slots:
        oldest = _format_time(slot.oldest_seen_s)
        newest = _format_time(slot.newest_seen_s)
        parts.append(
            Text(f"slot {slot.slot} of {slot.table}", "bold").append(
                f"  {slot.settings}; {slot.rows:,} rows, last seen from {oldest} to {newest}",
                "not bold",
            )
        )
        if slot.examples:
            parts.append(_render_rows(slot.examples))
    return Group(*parts)


def _render_diff(report: CheckpointDiff) -> RenderableType:
    from rich.console import Group
    from rich.text import Text

    from trilith.cli.admin import screen

    title = Text(f"epoch {report.before_epoch} to {report.after_epoch}", "bold").append(
        f"  event time {formatting.format_timestamp(report.event_ts_us_before)} to "
        f"{formatting.format_timestamp(report.event_ts_us_after)}",
        "not bold",
    )

    tables = screen.make_table(
        "table", "rows before", "after", "added", "removed", "changed", "largest change", "of fid",
        text=("table",),
    )  # fmt: skip
    for table in report.tables:
        tables.add_row(
            table.table,
            *map(
                formatting.format_number,
                (table.rows_before, table.rows_after, table.added, table.removed, table.changed),
            ),
            formatting.format_number(table.largest_change, 6),
            formatting.UNKNOWN
            if table.largest_fid is None
            else screen.format_fid(table.largest_fid),
        )
    parts: list[RenderableType] = [title, tables]

    if report.dense:
        dense = screen.make_table(
            "dense variable", "difference", "largest change", text=("dense variable", "difference")
        )
        for variable in report.dense:
            change = formatting.format_number(variable.largest_change, 6)
            dense.add_row(variable.variable, variable.how, change)
        parts.append(dense)

    if report.positions:
        positions = screen.make_table("partition", "before", "after", text=("partition",))
        for partition, name in display_names(report.positions).items():
            before, after = report.positions[partition]
            positions.add_row(
                name, formatting.format_number(before), formatting.format_number(after)
            )
        parts.append(positions)
    return Group(*parts)
