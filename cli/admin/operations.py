"""ps-admin rollback, restore, reshard, failover, pause, resume, expire, cancel: operations on a job."""

from __future__ import annotations

import re
from enum import Enum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.base.errors import SpecError
from trilith.cli.admin.confirmation import is_attended, run_confirmed
from trilith.cli.admin.exit_codes import NoRunningJobError
from trilith.cli.admin.operating import operate
from trilith.cli.admin.options import DryRun, Yes, on_target, skips_of
from trilith.cli.admin.progress import progress
from trilith.cli.admin.session import Session  # noqa: TC001  # on_target reads it
from trilith.cluster.admin import operation_names

if TYPE_CHECKING:
    from trilith.cluster.admin.client import AdminClient
    from trilith.cluster.coordinator.reports import (
        FailoverReport,
        Pausable,
        ReshardReport,
        RollbackReport,
    )
    from trilith.ps.store.manifest import Skips

Which = Annotated[
    str,
    typer.Argument(metavar="EPOCH|NAME", help="The checkpoint: see ps-admin list."),
]


_EPOCH = re.compile(r"[0-9]{1,18}")


class What(Enum):
    """What an operator can pause."""

    TRAINING = "training"
    PUBLISHING = "publishing"


WhatArgument = Annotated[
    What, typer.Argument(metavar="training|publishing", help="What to pause or resume.")
]


@on_target
def rollback(
    session: Session,
    which: Which,
    skip: Annotated[
        list[str],
        typer.Option(
            "--skip",
            metavar="PARTITION:BEGIN-END",
            help="Skip these offsets of a stream partition, END not included; may be repeated.",
            show_default=False,
        ),
    ],
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Go back to a checkpoint of a running job, and skip bad ranges of the stream.

    The shards go back to the checkpoint, the replicas get the difference as ordinary blocks, and the
    stream is read again from there without the given ranges. Shows a dry run and asks first. A range
    must begin at the checkpoint's positions or later: what the checkpoint has learned stays. A range
    that an earlier rollback skipped stays skipped if it was at that checkpoint; otherwise it is
    learned again unless it is given again. The state before the rollback is saved as a checkpoint:
    to undo the rollback, restore that one. To skip nothing, see restore.

    \b
    Examples:
      ps-admin rollback 1100 --skip clicks/0:7000-9000 --dry-run
      ps-admin rollback 1100 --skip clicks/0:7000-9000 --skip clicks/1:6500-8800
      ps-admin rollback before-launch --skip clicks/0:7000-9000 --yes --json
    """
    _roll_back(session, which, skips_of(skip), yes=yes, dry_run=dry_run)


@on_target
def restore(session: Session, which: Which, yes: Yes = False, dry_run: DryRun = False) -> None:
    """Go back to a checkpoint of a running job, and read the stream again from there.

    As rollback, but skips nothing. To start a job that does not run from a checkpoint, run
    trilith train JOB.yaml --from EPOCH.

    \b
    Examples:
      ps-admin restore 1100 --dry-run
      ps-admin restore before-launch --yes
    """
    if session.running() is None:
        epoch = which if which.isdigit() else session.store().manifest(which).at.epoch
        raise NoRunningJobError(
            f"{session.store().why_nothing_answers()}, or trilith train JOB.yaml --from {epoch} to "
            "start it from this checkpoint"
        )
    _roll_back(session, which, {}, yes=yes, dry_run=dry_run)


def _roll_back(session: Session, which: str, skips: Skips, *, yes: bool, dry_run: bool) -> None:
    job = session.job()
    epoch = _epoch_of(job, which)

    def change(is_dry_run: bool) -> RollbackReport:
        if is_dry_run:
            with progress("comparing"):
                return job.rollback(epoch, skips, dry_run=True)
        return operate(
            job,
            operation_names.rollback(epoch, skips),
            f"going back to epoch {epoch}",
            lambda: job.rollback(epoch, skips, dry_run=False),
        )

    run_confirmed(session, change, _rollback_text, "Go back?", yes=yes, dry_run=dry_run)


def _epoch_of(job: AdminClient, which: str) -> int:
    """The epoch of a checkpoint, by that or by the name of a snapshot. Raises SpecError."""
    if _EPOCH.fullmatch(which):
        return int(which)
    with progress("looking for the snapshot"):
        checkpoints = job.checkpoints()
    # A checkpoint may have several names.
    epochs = {
        name: one.epoch
        for one in checkpoints
        if one.pinned_by
        for name in one.pinned_by.split(", ")
    }
    if which not in epochs:
        raise SpecError(
            f"there is no snapshot {which!r}; give an epoch, or one of: {', '.join(epochs) or 'none'}"
        )
    return epochs[which]


@on_target
def reshard(
    session: Session,
    shards: Annotated[int, typer.Option(min=1, max=1024, help="The new number of shards.")],
    yes: Yes = False,
    dry_run: DryRun = False,
) -> None:
    """Change the number of shards; every row and weight stays the same.

    A running job goes on with them after a short stop. Where the cluster has no room for new shards, that is said at
    once; while machines may still come it waits, and everything else goes on: see ps-admin cancel. If no job runs on the store, a new checkpoint
    with so many shards is written, from which the next start goes on.

    \b
    Examples:
      ps-admin reshard --shards 4 -t 127.0.0.1:8600 --dry-run
      ps-admin reshard --shards 3 -t runs/clicks/store --yes
    """
    job = session.running()

    def change(is_dry_run: bool) -> ReshardReport:
        what = f"resharding to {shards} shards"
        if job is not None and not is_dry_run:
            name = operation_names.reshard(shards)
            return operate(job, name, what, lambda: job.reshard(shards, dry_run=False))
        with progress(what) as step:
            if job is not None:
                return job.reshard(shards, dry_run=True)
            return session.store().reshard(shards, dry_run=is_dry_run, on_progress=step)

    question = "Stop training for it?" if job is not None else "Write it?"
    run_confirmed(session, change, _reshard_text, question, yes=yes, dry_run=dry_run)


@on_target
def failover(
    session: Session,
    shard: Annotated[
        int, typer.Argument(metavar="SHARD", min=0, help="The shard's number: see ps-admin status.")
    ],
) -> None:
    """Replace a shard by its standby, or restore it from the store if it has none.

    Nothing is lost: the stream is read again from the positions of the new leader. The old leader is
    fenced: whatever it still sends is refused.

    \b
    Examples:
      ps-admin failover 1
      ps-admin failover 1 -t 127.0.0.1:8600 --json
    """
    job = session.job()
    name = operation_names.failover(shard)
    done = operate(job, name, f"replacing shard {shard}", lambda: job.failover(shard))
    session.show(done, lambda: _failover_text(done))


@on_target
def pause(session: Session, what: WhatArgument) -> None:
    """Stop training, or publishing to replicas; serving goes on with the epochs it has.

    What the guard holds it would publish again once the data are as usual; what is paused stays so.

    \b
    Examples:
      ps-admin pause training
      ps-admin pause publishing -t runs/clicks/store
    """
    name: Pausable = what.value
    job = session.job()
    with progress(f"pausing {name}"):
        job.pause(name)
    session.show(
        {"paused": name}, lambda: f"{name} is paused; to go on, run ps-admin resume {name}"
    )


@on_target
def resume(session: Session, what: WhatArgument) -> None:
    """Go on with training, or publishing, after a pause.

    Publishing goes on also where the guard holds it, and the data of now count as usual from then on.

    \b
    Examples:
      ps-admin resume training
      ps-admin resume publishing
    """
    name: Pausable = what.value
    job = session.job()
    with progress(f"resuming {name}"):
        job.resume(name)
    session.show({"resumed": name}, lambda: f"{name} goes on")


@on_target
def expire(session: Session, yes: Yes = False, dry_run: DryRun = False) -> None:
    """Free every expired row now, rather than bit by bit.

    Expired rows read as missing already: predictions do not change. So it asks only in a terminal. If no job runs on
    the store, --dry-run counts them in its newest checkpoint.

    \b
    Examples:
      ps-admin expire --dry-run
      ps-admin expire --yes --json | jq '.rows_expired.users'
    """
    running = session.running() if dry_run else session.job()

    def change(is_dry_run: bool) -> dict[str, Any]:
        if running is None:
            with progress("counting expired rows"):
                return {"dry_run": True, "rows_expired": session.store().count_expired()}
        if is_dry_run:
            with progress("counting expired rows"):
                return {"dry_run": True, "rows_expired": dict(running.expire(dry_run=True))}
        # The answer is as it was before there was a dry run.
        return {
            "rows_expired": dict(
                operate(running, operation_names.EXPIRE, "expiring", running.expire)
            )
        }

    asks = not yes and is_attended()
    run_confirmed(session, change, _expire_text, "Free them?", yes=not asks, dry_run=dry_run)


@on_target
def cancel(
    session: Session,
    operation: Annotated[
        str | None,
        typer.Argument(
            help="Its name, as ps-admin status has it; by default the only one under way.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Cancel an operation that only waits: for room on the cluster, for workers to come to rest, for another one.

    Nothing is changed then, and whoever began it is told. One that changes the job already goes on to its end.

    \b
    Examples:
      ps-admin cancel
      ps-admin cancel 'reshard to 3' -t 127.0.0.1:8600
    """
    job = session.job()
    with progress("cancelling"):
        cancelled = job.cancel(operation)
    session.show(
        {"cancelled": cancelled.name}, lambda: f"{cancelled.name} is cancelled; nothing was changed"
    )


def _expire_text(report: dict[str, Any]) -> str:
    listed = ", ".join(f"{rows:,} of {table}" for table, rows in report["rows_expired"].items())
    what = "rows that would be freed" if "dry_run" in report else "rows freed"
    return f"{what}: {listed or 'no table'}"


def _rollback_text(report: RollbackReport) -> str:
    from trilith.base import formatting as figures
    from trilith.cli.admin import screen

    would = "would go" if report.dry_run else "went"
    skips, again = screen.skips(report.skips), screen.skips(report.learned_again)
    lines = [
        f"{would} back from epoch {report.from_epoch} to {report.to_epoch}",
        f"  replicas: {report.rows_changed:,} rows to change, {report.rows_removed:,} to remove",
        f"  stream: read again from {screen.positions(report.positions)}",
        f"  skipped: {skips or 'nothing'}",
        *([f"  no longer skipped: {again}"] if again else []),
        f"  goes on as epoch {report.epoch}, generation {report.generation}",
    ]
    if not report.dry_run:
        lines.append(f"  training was stopped for {figures.seconds(report.seconds)}")
    return "\n".join(lines)


def _reshard_text(report: ReshardReport) -> str:
    from trilith.base import formatting as figures

    would = "would go" if report.dry_run else "went"
    took = "" if report.dry_run else f", in {figures.seconds(report.seconds)}"
    return (
        f"{would} from {report.shards_before} to {report.shards_after} shards with {report.rows:,} "
        f"rows{took}; goes on as epoch {report.epoch}, generation {report.generation}"
        + (f"\n  {report.room}" if report.room else "")
    )


def _failover_text(report: FailoverReport) -> str:
    from trilith.base import formatting as figures
    from trilith.cli.admin import screen

    source = "its standby" if report.source == "standby" else "its state in the store"
    return (
        f"shard {report.shard} was replaced by {source}, at epoch {report.epoch}, generation "
        f"{report.generation}, in {figures.seconds(report.seconds)}; its stream is read again from "
        f"{screen.positions(report.positions)}"
    )
