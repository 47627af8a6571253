"""The `ps-admin forget` command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from trilith.base.errors import SpecError
from trilith.base.units import format_duration
from trilith.cli.admin.confirmation import run_confirmed
from trilith.cli.admin.options import DryRun, Yes, session_command
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.session import Session  # noqa: TC001  # session_command reads it

if TYPE_CHECKING:
    from trilith.cluster.coordinator.reports import ForgetReport


@session_command
def forget(
    session: Session,
    feature: Annotated[str, typer.Argument(help="The categorical feature that identifies users.")],
    ids: Annotated[list[str], typer.Argument(help="The IDs, as they appear in the data.")],
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Delete users for good, and list the data that remains.

    This removes their embeddings, histories, views, statistics and names. The job never trains on these IDs
    again, and no rollback brings them back. If no job is running, the command also erases them from all
    earlier checkpoints and snapshots. The target may be the folder of Model.save().

    \b
    Examples:
      ps-admin forget user u-1042 --dry-run
      ps-admin forget user u-1042 u-2077 --yes --json
    """
    # Python decodes invalid bytes in an argument to surrogates, which do not survive this round trip.
    if any(text.encode(errors="replace").decode() != text for text in (feature, *ids)):
        raise SpecError("an argument is not valid UTF-8; check the terminal's encoding")
    target = session.running_job_client() or session.store()

    def delete(is_dry_run: bool) -> ForgetReport:
        with show_progress("checking" if is_dry_run else "deleting"):
            return target.forget(feature, ids, dry_run=is_dry_run)

    run_confirmed(session, delete, _format_report, "Delete for good?", yes=yes, dry_run=dry_run)


def _format_report(report: ForgetReport) -> str:
    summary = f"{'would delete' if report.dry_run else 'deleted'} {report.ids:,} ID(s) of {report.feature}"
    if not (report.dry_run or report.is_complete):
        summary += "; the deletion is saved, and the job completes it once all its processes run"
    lines = [summary, "data may remain in:"]
    for entry in report.remaining:
        after = f" (after {format_duration(entry.retention_s)})" if entry.retention_s else ""
        lines.append(f"  {entry.what}: until {entry.until}{after}")
    return "\n".join(lines)
