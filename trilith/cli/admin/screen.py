"""Format tables and one-line values for the output of ps-admin."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rich.box import SIMPLE_HEAD
from rich.table import Table

from trilith.base.formatting import UNKNOWN, format_elapsed, format_timestamp
from trilith.ps.store.removals.ranges import format_ranges
from trilith.ps.stream import display_name, display_names

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from trilith.cluster.coordinator.reports import Trainer
    from trilith.ps.status import InspectedRow
    from trilith.ps.store.manifest import Skips

# Positions of more partitions than this are summarized.
_PARTITIONS_SHOWN = 3

# A feature ID has its slot above this many bits.
_IDENTITY_BITS = 48

# A timestamp wraps between its date and its time of day.
_DATE_COLUMNS = 10


def make_table(*headings: str, text: Collection[str] = (), times: Collection[str] = ()) -> Table:
    """Create a table whose `text` and `times` columns may wrap. Other columns are numeric."""
    table = Table(box=SIMPLE_HEAD, padding=(0, 1, 0, 0), pad_edge=False)
    for heading in headings:
        is_text = heading in text or heading in times
        table.add_column(
            heading,
            justify="left" if is_text else "right",
            no_wrap=not is_text,
            overflow="fold" if is_text else "ellipsis",
            min_width=_DATE_COLUMNS if heading in times else len(heading),
        )
    return table


def format_fid(value: int) -> str:
    """Format a feature ID as SLOT:IDENTITY."""
    slot, identity = divmod(value, 1 << _IDENTITY_BITS)
    return f"{slot}:{identity}"


def format_row_id(row: InspectedRow) -> str:
    """Format a row's feature ID, followed by its original name if that is stored."""
    return format_fid(row.fid) if row.name is None else f"{format_fid(row.fid)} {row.name}"


def format_positions(positions: Mapping[str, int]) -> str:
    """Format the stream offset of each partition on one line, or only the total if there are many partitions."""
    if len(positions) > _PARTITIONS_SHOWN:
        return f"{sum(positions.values()):,} records of {len(positions):,} partitions"
    titles = display_names(positions)

    def has_longer_title(name: str) -> bool:
        """Return whether a partition's usual title had to be extended, to tell it from another partition."""
        return titles[name] != display_name(name)

    # Partition "1" of a log is stored before the log's first partition, but is shown after it. The sort is stable.
    names = sorted(positions, key=has_longer_title)
    return ", ".join(f"{titles[name]} at {positions[name]:,}" for name in names) or UNKNOWN


def format_skips(skips: Skips, partitions: Collection[str]) -> str:
    """Format skipped ranges on one line. `partitions` are the stream's, which determine the display names."""
    return format_ranges(skips, display_names([*skips, *partitions]))


def format_percentage(share: float) -> str:
    """Format a share as a percentage, such as "12.5 %". A tiny share stays a fraction, such as "5e-05"."""
    return f"{share:.4g}" if 0 < share < 0.0001 else f"{100 * share:.4g} %"


def describe_trainer(trainer: Trainer | None) -> str:
    """Describe the job that trains a model: its name, host and liveness."""
    if trainer is None:
        return UNKNOWN
    process = f"{trainer.job}, pid {trainer.pid} on {trainer.host}" if trainer.pid else trainer.job
    silent = f" for {format_elapsed(trainer.silent_s or 0.0)}"
    ended = ": has ended"
    if trainer.ended_us is not None:
        ended = f": ended at {format_timestamp(trainer.ended_us)}"

    suffixes = {
        "alive": "",
        "silent": f": no heartbeat{silent}",
        "replacing": ": its coordinator has died, and may be restarting",
        "ended": ended,
        "vanished": f": has died, no heartbeat{silent}",
        "unknown": ": its store cannot be read",
    }
    return process + suffixes[trainer.state]
