"""The `ps-admin snapshot` commands: create, list, verify, prune, export and delete."""

from __future__ import annotations

from datetime import UTC, datetime
from enum import StrEnum
from functools import partial
from pathlib import Path  # noqa: TC003  # typer reads it
from typing import TYPE_CHECKING, Annotated

import typer

from trilith.base import formatting
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.cli.admin.confirmation import run_confirmed
from trilith.cli.admin.exit_codes import DamageFoundError
from trilith.cli.admin.long_operations import run_operation
from trilith.cli.admin.options import DryRun, Yes, parse_seconds, parse_size_option, session_command
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.session import Session  # noqa: TC001  # session_command reads it
from trilith.cluster.admin import operation_names

if TYPE_CHECKING:
    from collections.abc import Sequence

    from rich.console import RenderableType

    from trilith.cluster.admin.offline.reports import (
        ChangesReport,
        ExportReport,
        SnapshotDeletion,
        VerifyReport,
    )
    from trilith.cluster.coordinator.reports import Checkpoint, PruneReport

_HELP = """Manage checkpoints and snapshots (named checkpoints that are never pruned).

\b
Examples:
  ps-admin snapshot create before-launch
  ps-admin snapshot list -t runs/clicks/store
"""

# The version of a consumer of changes that has no embeddings yet.
_START = "start"

snapshot_app = typer.Typer(help=_HELP, no_args_is_help=True)


class ExportFormat(StrEnum):
    STORE = "store"
    PARQUET = "parquet"
    ONNX = "onnx"


@snapshot_app.command("create")
@session_command
def create(
    session: Session,
    name: Annotated[
        str | None,
        typer.Argument(
            help="Snapshot name: letters, digits, dots and dashes. Default: the current time."
        ),
    ] = None,
    which: Annotated[
        str | None,
        typer.Option(
            "--epoch",
            metavar="EPOCH|NAME",
            help="Name this existing checkpoint instead of writing a new one.",
        ),
    ] = None,
) -> None:
    """Create a snapshot: a named checkpoint that is never pruned.

    A running job writes a new checkpoint with all shards at the same stream positions, and training waits for
    at most one batch. If no job is running, the newest checkpoint becomes the snapshot.

    \b
    Examples:
      ps-admin snapshot create before-launch
      ps-admin snapshot create -t runs/clicks/store --json
    """
    # Only a new checkpoint needs the job. An existing one gets its name directly in the store.
    job = session.running_job_client() if which is None else None
    now = datetime.fromtimestamp(SystemClock().now_us() / 1e6, UTC)
    snapshot = name if name is not None else now.strftime("at-%Y%m%dT%H%M%SZ")
    if job is None:
        with show_progress("making a checkpoint"):
            checkpoint = session.store().create_snapshot(snapshot, which)
    else:
        make = partial(job.create_snapshot, snapshot)
        checkpoint = run_operation(
            job, operation_names.snapshot_label(snapshot), "making a checkpoint", make
        )
    session.show(checkpoint, lambda: _format_snapshot(snapshot, checkpoint))


@snapshot_app.command("list")
@session_command
def list_(session: Session) -> None:
    """List the checkpoints, oldest first, with their times, sizes and snapshot names.

    \b
    Examples:
      ps-admin snapshot list -t 127.0.0.1:8600
      ps-admin snapshot list -t s3://models/clicks
      ps-admin snapshot list -t runs/clicks/store --json | jq '.checkpoints[-1].epoch'
    """
    job = session.running_job_client()
    with show_progress("listing"):
        checkpoints = job.checkpoints() if job is not None else session.store().checkpoints()
    session.show({"checkpoints": checkpoints}, lambda: _render_checkpoints(checkpoints))


@snapshot_app.command("verify")
@session_command
def verify(
    session: Session,
    which: Annotated[
        str | None,
        typer.Argument(
            metavar="[EPOCH|NAME]",
            help="The checkpoint to verify (epoch number or snapshot name). Default: all.",
        ),
    ] = None,
) -> None:
    """Check the integrity of every file that the checkpoints need.

    If files are missing, truncated, altered or replaced, the command lists them and exits with code 5. It
    reads the store directly, and is safe while a job is running.

    \b
    Examples:
      ps-admin snapshot verify -t runs/clicks/store
      ps-admin snapshot verify before-launch -t s3://models/clicks
      ps-admin snapshot verify -t runs/clicks/store --json | jq .damaged
    """
    with show_progress("verifying") as step:
        report = session.store().verify(which, on_progress=step)
    session.show(report, lambda: _format_verify_result(report))
    if report.damaged or not all(checkpoint.restorable for checkpoint in report.checkpoints):
        raise DamageFoundError("the store has damaged files")


@snapshot_app.command("prune")
@session_command
def prune(
    session: Session,
    keep_checkpoints: Annotated[
        int | None,
        typer.Option("--keep-checkpoints", min=1, metavar="N", help="Checkpoints to keep."),
    ] = None,
    keep_age_s: Annotated[
        float | None,
        typer.Option(
            "--keep-age",
            parser=parse_seconds,
            metavar="TIME",
            help="Keep checkpoints up to this age, such as 90s, 1h or 7d.",
        ),
    ] = None,
    keep_bytes: Annotated[
        int | None,
        typer.Option(
            "--keep-bytes",
            parser=parse_size_option,
            metavar="SIZE",
            help="Keep the newest checkpoints up to this total size, such as 20GiB or 500MB.",
        ),
    ] = None,
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Delete checkpoints that exceed the retention limits, and files that no checkpoint needs.

    A running job uses store.keep from its job file. If no job is running, set limits with the --keep options;
    without them, only unneeded files are deleted. Snapshots and the newest checkpoint are always kept.

    \b
    Examples:
      ps-admin snapshot prune -t 127.0.0.1:8600 --dry-run
      ps-admin snapshot prune -t runs/clicks/store --keep-checkpoints 10 --dry-run
      ps-admin snapshot prune -t runs/clicks/store --keep-age 1h --keep-bytes 20GiB --yes
    """
    limits = (keep_checkpoints, keep_age_s, keep_bytes)

    def apply_prune(is_dry_run: bool) -> PruneReport:
        job = session.running_job_client()
        if job is not None and any(limit is not None for limit in limits):
            raise SpecError(
                "a running job uses the retention limits in its job file (store.keep); omit "
                "--keep-checkpoints, --keep-age and --keep-bytes, or stop the job first"
            )

        if job is not None and not is_dry_run:
            report = run_operation(
                job, operation_names.PRUNE, "deleting", partial(job.prune, dry_run=False)
            )
            if not report.checkpoints:
                session.notify(
                    "all checkpoints are within store.keep; to free more space, stop the job and run "
                    "ps-admin prune --keep-checkpoints N"
                )
            return report

        with show_progress("looking for what to delete" if is_dry_run else "deleting"):
            if job is None:
                return session.store().prune(*limits, dry_run=is_dry_run)
            return job.prune(dry_run=True)

    run_confirmed(
        session, apply_prune, _format_prune_result, "Delete them?", yes=yes, dry_run=dry_run
    )


@snapshot_app.command("export")
@session_command
def export(
    session: Session,
    which: Annotated[
        str,
        typer.Argument(
            metavar="EPOCH|NAME", help="The checkpoint to export. With --since, it is optional."
        ),
    ],
    destination: Annotated[
        str | None,
        typer.Argument(metavar="FOLDER", help="The destination: an empty folder or URL."),
    ] = None,
    kind: Annotated[
        ExportFormat | None,
        typer.Option(
            "--format",
            help="Output format: store to resume training, parquet for analysis, onnx for inference "
            "elsewhere. Default: store, or parquet with --since.",
        ),
    ] = None,
    job: Annotated[
        Path | None,
        typer.Option(metavar="JOB.yaml", help="Job file, for --format onnx."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="FOLDER|VERSION",
            help="Export only the embeddings that have changed since an earlier export. Give its folder, or "
            f"the version that it printed, which is slower with a TTL. Give '{_START}' to get all embeddings.",
        ),
    ] = None,
    features: Annotated[
        list[str] | None,
        typer.Option(
            "--feature",
            metavar="NAME",
            help="With --since, a feature to export. Repeat for several.",
        ),
    ] = None,
    all_names: Annotated[
        bool,
        typer.Option(
            "--all-names",
            help="With --since, include the original string of every ID, and not only of new ones.",
        ),
    ] = False,
) -> None:
    """Export a checkpoint as a new checkpoint store, as Parquet files, or as an ONNX model.

    An exported store is verified, and a job can resume from it. A Parquet export contains the IDs and weights
    of every table, the dense weights, and a description in model.json. An ONNX export adds model.onnx and the
    script score.py, which runs it.

    With --since, the export has the updated and removed embeddings up to the newest checkpoint that may be served,
    and changes.json has the next version. If its is_full is true, the files replace all earlier ones.

    \b
    Examples:
      ps-admin export before-launch s3://backup/clicks -t runs/clicks/store
      ps-admin export 1200 /mnt/usb/clicks -t 127.0.0.1:8600
      ps-admin export 1200 clicks-1200 --format parquet -t runs/clicks/store
      ps-admin export 1200 clicks-1200 --format onnx --job clicks.yaml -t runs/clicks/store
      ps-admin export --since start changes-1 --feature item -t runs/clicks/store
      ps-admin export --since changes-1 changes-2 --feature item -t runs/clicks/store
    """
    if since is not None:
        if kind not in (None, ExportFormat.PARQUET) or job is not None:
            raise SpecError("--since writes only Parquet files; omit --format and --job")
        # A single argument is the folder.
        checkpoint, folder = (None, which) if destination is None else (which, destination)
        with show_progress("reading") as step:
            changes = session.store().export_changes(
                None if since == _START else since,
                checkpoint,
                folder,
                features=features or None,
                all_names=all_names,
                on_progress=step,
            )
        session.show(changes, lambda: _format_changes_result(changes))
        return

    if features or all_names:
        raise SpecError(f"--feature and --all-names need --since; add --since {_START}")
    if destination is None:
        raise SpecError("the export needs a checkpoint and a folder: ps-admin export EPOCH FOLDER")
    kind = kind or ExportFormat.STORE
    if (kind is ExportFormat.ONNX) != (job is not None):
        raise SpecError(
            "--format onnx and --job must be given together: the store has the weights, and the job "
            "file defines the model"
        )
    with show_progress("copying") as step:
        store = session.store()
        if kind is ExportFormat.STORE:
            report = store.export(which, destination, on_progress=step)
        else:  # with a job file, the Parquet export also gets the ONNX model
            report = store.export_parquet(which, destination, job=job, on_progress=step)
    session.show(report, lambda: _format_export_result(report, kind))


@snapshot_app.command("delete")
@session_command
def delete(
    session: Session,
    name: Annotated[str, typer.Argument(metavar="NAME", help="The name of the snapshot.")],
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Delete a snapshot, so that its checkpoint can be pruned.

    \b
    Examples:
      ps-admin snapshot delete before-launch --dry-run
      ps-admin snapshot delete before-launch -t runs/clicks/store --yes
    """

    def apply_deletion(is_dry_run: bool) -> SnapshotDeletion:
        with show_progress("looking for the snapshot" if is_dry_run else "deleting"):
            return session.store().delete_snapshot(name, dry_run=is_dry_run)

    run_confirmed(
        session, apply_deletion, _format_delete_result, "Delete it?", yes=yes, dry_run=dry_run
    )


def _format_snapshot(snapshot: str, checkpoint: Checkpoint) -> str:
    rows = formatting.format_count(checkpoint.rows, "row")
    shards = formatting.format_count(checkpoint.shards, "shard")
    return f"snapshot {snapshot}: epoch {checkpoint.epoch}, {rows} on {shards}"


def _render_checkpoints(checkpoints: Sequence[Checkpoint]) -> RenderableType:
    from trilith.cli.admin import screen

    if not checkpoints:
        return "no checkpoints"
    table = screen.make_table(
        "epoch", "gen", "created", "event time", "shards", "rows", "to read", "aligned",
        "snapshot", "positions", text=("positions", "snapshot"), times=("created", "event time"),
    )  # fmt: skip
    for checkpoint in checkpoints:
        table.add_row(
            str(checkpoint.epoch),
            str(checkpoint.generation),
            formatting.format_timestamp(checkpoint.created_us),
            formatting.format_timestamp(checkpoint.event_ts_us),
            str(checkpoint.shards),
            formatting.format_number(checkpoint.rows),
            formatting.format_bytes(checkpoint.bytes_to_read),
            "yes" if checkpoint.aligned else "no",
            checkpoint.pinned_by or "",
            screen.format_positions(checkpoint.positions),
        )
    return table


def _format_verify_result(report: VerifyReport) -> str:
    checkpoints = report.checkpoints
    restorable = sum(checkpoint.restorable for checkpoint in checkpoints)
    summary = (
        f"{formatting.format_count(report.files, 'file')}, {formatting.format_bytes(report.bytes)} read; {restorable:,} "
        f"of {len(checkpoints):,} checkpoints can be restored"
    )
    if report.newest_restorable_epoch is not None and restorable < len(checkpoints):
        summary += f", the newest of them epoch {report.newest_restorable_epoch}"

    faults = formatting.limit_reasons(f"{file.name}: {file.fault}" for file in report.damaged)
    lines = [summary, *(f"  {fault}" for fault in faults)]
    if len(report.damaged) > formatting.REASONS_SHOWN:
        lines[-1] += "; --json lists them all"

    if report.unneeded:
        count = len(report.unneeded)
        lines.append(
            f"{formatting.format_count(count, 'file')} {'is' if count == 1 else 'are'} needed by no checkpoint; "
            f"ps-admin prune deletes {'it' if count == 1 else 'them'}"
        )
    if report.foreign:
        count = len(report.foreign)
        lines.append(
            f"{formatting.format_count(count, 'file')} {'does' if count == 1 else 'do'} not belong to the store: "
            f"{report.foreign[0]}{' and others' if count > 1 else ''}"
        )
    return "\n".join(lines)


def _format_prune_result(report: PruneReport) -> str:
    verb = "would delete" if report.dry_run else "deleted"
    epochs = report.checkpoints
    if not epochs:
        epoch_range = ""
    elif len(epochs) == 1:
        epoch_range = f" (epoch {epochs[0]})"
    else:
        epoch_range = f" (epochs {epochs[0]} to {epochs[-1]})"
    text = (
        f"{verb} {formatting.format_count(len(epochs), 'checkpoint')}{epoch_range} and "
        f"{formatting.format_count(report.files, 'file')}, {formatting.format_bytes(report.bytes)}"
    )
    if report.doubtful:
        text += (
            f"\nkept {formatting.format_count(report.doubtful, 'checkpoint')} of uncertain age, because the clock "
            "changed or the job was paused; the limits on count and size still apply"
        )
    return text


def _format_delete_result(report: SnapshotDeletion) -> str:
    verb = "would delete" if report.dry_run else "deleted"
    description = "which is damaged" if report.epoch is None else f"of epoch {report.epoch}"
    return f"{verb} snapshot {report.snapshot}, {description}"


def _format_changes_result(report: ChangesReport) -> str:
    updated = formatting.format_count(report.updated, "embedding")
    contents = f"{updated} updated, {report.removed:,} removed"
    if report.is_full:
        contents = f"all {updated}, because {report.reason}"
    return f"epoch {report.epoch} written to {report.destination}: {contents}\nversion: {report.version}"


def _format_export_result(report: ExportReport, kind: ExportFormat) -> str:
    files = (
        f"{formatting.format_count(report.files, 'file')}, {formatting.format_bytes(report.bytes)}"
    )
    if kind is not ExportFormat.STORE:
        form = "ONNX" if kind is ExportFormat.ONNX else "Parquet"
        return f"epoch {report.epoch} written to {report.destination} as {form}: {files}"
    return f"epoch {report.epoch} copied to {report.destination}: {files}, verified"
