"""The ps-admin commands rollback, restore, reshard, scale, failover, pause, resume, expire and cancel."""

from __future__ import annotations

import re
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base.errors import SpecError
from trilith.cli.admin.confirmation import is_interactive, run_confirmed
from trilith.cli.admin.exit_codes import NoRunningJobError
from trilith.cli.admin.long_operations import run_operation
from trilith.cli.admin.options import DryRun, Yes, parse_skip_ranges, session_command
from trilith.cli.admin.progress import show_progress
from trilith.cli.admin.session import Session  # noqa: TC001  # session_command reads it
from trilith.cluster.admin import operation_names

if TYPE_CHECKING:
    from trilith.cluster.admin.client import AdminClient
    from trilith.cluster.coordinator.reports import (
        FailoverReport,
        LiftReport,
        Pausable,
        ReshardReport,
        RollbackReport,
    )
    from trilith.ps.store.manifest import Skips
    from trilith.ps.stream import Positions

CheckpointArgument = Annotated[
    str,
    typer.Argument(
        metavar="EPOCH|NAME", help="Checkpoint epoch or snapshot name (see ps-admin list)."
    ),
]


# Any number of at most 18 digits fits into an int64.
_EPOCH = re.compile(r"[0-9]{1,18}")


class Activity(Enum):
    TRAINING = "training"
    PUBLISHING = "publishing"


ActivityArgument = Annotated[
    Activity, typer.Argument(metavar="training|publishing", help="The activity to pause or resume.")
]
LiftSkips = Annotated[
    bool,
    typer.Option(
        "--lift-skips", help="Train on the ranges that were skipped since the checkpoint."
    ),
]


@session_command
def rollback(
    session: Session,
    which: CheckpointArgument,
    skip: Annotated[
        list[str] | None,
        typer.Option(
            "--skip",
            metavar="PARTITION:BEGIN-END",
            help="Skip this offset range of a stream partition (END is exclusive). Repeatable.",
        ),
    ] = None,
    skip_time: Annotated[
        list[str] | None,
        typer.Option(
            "--skip-time",
            metavar="BEGIN/END",
            help="Skip this range of event times in all partitions (ISO 8601, UTC by default, END is "
            "exclusive). Repeatable.",
        ),
    ] = None,
    lift_skips: LiftSkips = False,
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Roll a running job back to a checkpoint, and skip ranges of bad data.

    The job restores the checkpoint, updates the serving replicas, and replays the stream without the given
    ranges. The command shows a dry run and asks for confirmation first.

    Ranges must start at or after the checkpoint's stream positions, or after its event time. They stay skipped
    for every model of the same data until you lift them. The job saves a checkpoint first. To undo the rollback,
    restore that checkpoint with --lift-skips.

    \b
    Examples:
      ps-admin rollback 1100 --skip clicks/0:7000-9000 --dry-run
      ps-admin rollback 1100 --skip clicks/0:7000-9000 --skip clicks/1:6500-8800
      ps-admin rollback 1100 --skip-time 2026-12-01T09:00/2026-12-01T11:30
      ps-admin rollback before-launch --skip clicks/0:7000-9000 --yes --json
    """
    if not skip and not skip_time:
        raise SpecError(
            "there is nothing to skip; pass --skip or --skip-time, or use restore, which also suits a "
            "job of tables alone"
        )
    skips = parse_skip_ranges(skip or (), skip_time or ())
    _roll_back(session, which, skips, lifts=lift_skips, yes=yes, dry_run=dry_run)


@session_command
def restore(
    session: Session,
    which: CheckpointArgument,
    lift_skips: LiftSkips = False,
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Roll a running job back to a checkpoint, and replay the stream from there.

    Unlike rollback, this command skips no further data. To start a stopped job from a checkpoint, run trilith
    train JOB.yaml --from EPOCH. For a stopped job, --lift-skips only lifts the ranges.

    \b
    Examples:
      ps-admin restore 1100 --dry-run
      ps-admin restore before-launch --yes
      ps-admin restore 1100 --lift-skips
    """
    if session.running_job_client() is None and not session.presence().is_temporary:
        if lift_skips:
            _lift_skips_in_store(session, which, yes=yes, dry_run=dry_run)
            return
        epoch = which if which.isdigit() else session.store().manifest(which).at.epoch
        raise NoRunningJobError(
            f"{session.presence().reason}, or trilith train JOB.yaml --from {epoch} to "
            "start it from this checkpoint"
        )
    _roll_back(session, which, {}, lifts=lift_skips, yes=yes, dry_run=dry_run)


def _lift_skips_in_store(session: Session, which: str, *, yes: bool, dry_run: bool) -> None:
    from trilith.cli.admin import screen

    def describe(report: LiftReport) -> str:
        verb = "would lift" if report.dry_run else "lifted"
        return (
            f"{verb} {screen.format_skips(report.learned_again, ()) or 'nothing'}\n"
            f"to start the job from this checkpoint, run trilith train JOB.yaml --from {report.to_epoch}"
        )

    def lift(is_dry_run: bool) -> LiftReport:
        return session.store().lift_skips(which, dry_run=is_dry_run)

    run_confirmed(session, lift, describe, "Lift these ranges?", yes=yes, dry_run=dry_run)


def _roll_back(
    session: Session, which: str, skips: Skips, *, lifts: bool, yes: bool, dry_run: bool
) -> None:
    job = session.job_client()
    epoch = _resolve_epoch(job, which)

    def apply_rollback(is_dry_run: bool) -> RollbackReport:
        if is_dry_run:
            with show_progress("comparing"):
                return job.rollback(epoch, skips, dry_run=True, lifts=lifts)
        return run_operation(
            job,
            operation_names.rollback_label(epoch, skips),
            f"rolling back to epoch {epoch}",
            lambda: job.rollback(epoch, skips, dry_run=False, lifts=lifts),
        )

    run_confirmed(
        session, apply_rollback, _format_rollback_result, "Roll back?", yes=yes, dry_run=dry_run
    )


def _resolve_epoch(job: AdminClient, which: str) -> int:
    """Return the epoch that `which` gives as a number or as a snapshot's name. Raises SpecError."""
    if _EPOCH.fullmatch(which):
        return int(which)
    with show_progress("looking for the snapshot"):
        checkpoints = job.checkpoints()
    # `pinned_by` lists the names of a checkpoint's snapshots, separated by commas.
    epochs = {
        name: checkpoint.epoch
        for checkpoint in checkpoints
        if checkpoint.pinned_by
        for name in checkpoint.pinned_by.split(", ")
    }
    if which not in epochs:
        raise SpecError(
            f"there is no snapshot {which!r}; give a model version, or one of: "
            f"{', '.join(epochs) or 'none'}"
        )
    return epochs[which]


@session_command
def reshard(
    session: Session,
    shards: Annotated[int, typer.Option(min=1, max=1024, help="The new number of shards.")],
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Change the number of parameter server shards, keeping all weights.

    A running job pauses training briefly. If the cluster lacks capacity, the command fails at once, unless
    more machines may start: then it waits while the job keeps running (see ps-admin cancel). If no job is
    running, the command writes a resharded checkpoint, from which the next run resumes.

    \b
    Examples:
      ps-admin reshard --shards 4 -t 127.0.0.1:8600 --dry-run
      ps-admin reshard --shards 3 -t runs/clicks/store --yes
    """
    job = session.running_job_client()

    def apply_reshard(is_dry_run: bool) -> ReshardReport:
        what = f"resharding to {shards} shards"
        if job is not None and not is_dry_run:
            name = operation_names.reshard_label(shards)
            return run_operation(job, name, what, lambda: job.reshard(shards, dry_run=False))
        with show_progress(what) as step:
            if job is not None:
                return job.reshard(shards, dry_run=True)
            return session.store().reshard(shards, dry_run=is_dry_run, on_progress=step)

    question = "Pause training to reshard?" if job is not None else "Reshard the store?"
    run_confirmed(
        session, apply_reshard, _format_reshard_result, question, yes=yes, dry_run=dry_run
    )


@session_command
def scale(
    session: Session,
    workers: Annotated[int | None, typer.Option(min=1, max=1024, help="Workers to run.")] = None,
    replicas: Annotated[int | None, typer.Option(min=1, help="Replicas to run.")] = None,
) -> None:
    """Change the numbers of workers and replicas of a job on Ray, while it trains and serves.

    The numbers last until the job is stopped or replaced. With serve.parts, replicas are counted per part.

    \b
    Examples:
      ps-admin scale --workers 8 -t runs/clicks/store
      ps-admin scale --workers 2 --replicas 3 --json
    """
    if workers is None and replicas is None:
        raise SpecError("there is nothing to change; pass --workers, --replicas or both")
    job = session.job_client()
    change = partial(job.scale, workers=workers, replicas=replicas)
    report = run_operation(job, operation_names.SCALE, "scaling", change)
    session.show(report, lambda: str(report))


@session_command
def failover(
    session: Session,
    shard: Annotated[
        int, typer.Argument(metavar="SHARD", min=0, help="The shard's number: see ps-admin status.")
    ],
) -> None:
    """Replace a shard with its standby, or restore it from the store if it has no standby.

    No training data is lost, because the stream is replayed from the new leader's positions. Any later
    messages from the old leader are rejected.

    \b
    Examples:
      ps-admin failover 1
      ps-admin failover 1 -t 127.0.0.1:8600 --json
    """
    job = session.job_client()
    name = operation_names.failover_label(shard)
    report = run_operation(job, name, f"replacing shard {shard}", lambda: job.failover(shard))
    session.show(report, lambda: _format_failover_result(report))


@session_command
def pause(session: Session, what: ActivityArgument) -> None:
    """Pause training, or pause publishing updates to replicas. Serving continues.

    A pause lasts until you run ps-admin resume. In contrast, a hold by the data guard ends by itself once the
    data is normal again and a rollback has removed the bad data.

    \b
    Examples:
      ps-admin pause training
      ps-admin pause publishing -t runs/clicks/store
    """
    name: Pausable = what.value
    job = session.job_client()
    with show_progress(f"pausing {name}"):
        job.pause(name)
    session.show(
        {"paused": name}, lambda: f"{name} is paused; to continue, run ps-admin resume {name}"
    )


@session_command
def resume(session: Session, what: ActivityArgument) -> None:
    """Resume training or publishing after a pause.

    Resuming publishing also releases a hold by the data guard, which then treats the current data as normal.

    \b
    Examples:
      ps-admin resume training
      ps-admin resume publishing
    """
    name: Pausable = what.value
    job = session.job_client()
    with show_progress(f"resuming {name}"):
        job.resume(name)
    session.show({"resumed": name}, lambda: f"{name} resumed")


@session_command
def expire(session: Session, yes: Yes = False, dry_run: DryRun = False) -> None:
    """Free the memory of all expired embeddings now instead of gradually.

    Predictions do not change, because expired embeddings already count as missing. The command asks for
    confirmation only in a terminal. If no job is running, --dry-run counts the expired embeddings in the
    newest checkpoint.

    \b
    Examples:
      ps-admin expire --dry-run
      ps-admin expire --yes --json | jq '.rows_expired.users'
    """
    # `running` is None only with --dry-run, because job_client() raises an error if no job is running.
    running = session.running_job_client() if dry_run else session.job_client()

    def apply_expiry(is_dry_run: bool) -> dict[str, Any]:
        if running is not None and not is_dry_run:
            freed = run_operation(running, operation_names.EXPIRE, "expiring", running.expire)
            return {"dry_run": False, "rows_expired": dict(freed)}
        with show_progress("counting expired rows"):
            rows = running.expire(dry_run=True) if running else session.store().count_expired()
        return {"dry_run": True, "rows_expired": dict(rows)}

    prompts = not yes and is_interactive()
    run_confirmed(
        session, apply_expiry, _format_expire_result, "Free them?", yes=not prompts, dry_run=dry_run
    )


@session_command
def cancel(
    session: Session,
    operation: Annotated[
        str | None,
        typer.Argument(
            help="The operation's name from ps-admin status. Optional if only one is running."
        ),
    ] = None,
) -> None:
    """Cancel an operation that is still waiting for cluster capacity, workers or another operation.

    The job is left unchanged. An operation that has begun to change the job cannot be cancelled.

    \b
    Examples:
      ps-admin cancel
      ps-admin cancel 'reshard to 3' -t 127.0.0.1:8600
    """
    job = session.job_client()
    with show_progress("cancelling"):
        cancelled = job.cancel(operation)
    session.show(
        {"cancelled": cancelled.name}, lambda: f"{cancelled.name} is cancelled; nothing was changed"
    )


def _format_expire_result(report: dict[str, Any]) -> str:
    listed = ", ".join(f"{rows:,} of {table}" for table, rows in report["rows_expired"].items())
    what = "rows that would be freed" if report["dry_run"] else "rows freed"
    return f"{what}: {listed or 'no table'}"


def _format_rollback_result(report: RollbackReport) -> str:
    from trilith.base import formatting
    from trilith.cli.admin import screen

    verb = "would go" if report.dry_run else "went"
    skips = screen.format_skips(report.skips, report.positions)
    unskipped = screen.format_skips(report.learned_again, report.positions)
    replay = f"stream: replayed from {screen.format_positions(report.positions)}"

    lines = [
        f"{verb} back from epoch {report.from_epoch} to {report.to_epoch}",
        f"  replicas: {report.rows_changed:,} rows to change, {report.rows_removed:,} to remove",
        f"  {_format_loop_step(report.positions) or replay}",
        f"  skipped: {skips or 'nothing'}",
    ]
    if unskipped:
        lines.append(f"  no longer skipped: {unskipped}")
    lines.append(f"  continues as epoch {report.epoch}, generation {report.generation}")
    if not report.dry_run:
        lines.append(f"  training was stopped for {formatting.format_seconds(report.seconds)}")
    return "\n".join(lines)


def _format_loop_step(positions: Positions) -> str | None:
    """Say at which step the user's own loop continues, or return None for the offsets of a stream."""
    from trilith.ps.loop import LOOP

    if positions.keys() != {LOOP}:
        return None
    return f"your loop continues from step {positions[LOOP]:,}"


def _format_reshard_result(report: ReshardReport) -> str:
    from trilith.base import formatting

    verb = "would go" if report.dry_run else "went"
    took = "" if report.dry_run else f", in {formatting.format_seconds(report.seconds)}"
    return (
        f"{verb} from {report.shards_before} to {report.shards_after} shards with {report.rows:,} "
        f"rows{took}; continues as epoch {report.epoch}, generation {report.generation}"
        + (f"\n  {report.room}" if report.room else "")
    )


def _format_failover_result(report: FailoverReport) -> str:
    from trilith.base import formatting
    from trilith.cli.admin import screen

    source = "its standby" if report.source == "standby" else "its state in the store"
    replay = f"the stream is replayed from {screen.format_positions(report.positions)}"
    return (
        f"shard {report.shard} was replaced by {source}, at epoch {report.epoch}, generation "
        f"{report.generation}, in {formatting.format_seconds(report.seconds)}; "
        + (_format_loop_step(report.positions) or replay)
    )
