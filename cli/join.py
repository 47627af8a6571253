"""trilith join: make examples of impressions and actions as they come."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from trilith.cli.exit_codes import exit_codes
from trilith.cli.options import JobFile, Quiet

if TYPE_CHECKING:
    from trilith.ingest.joiner.process import JoinerProcess

# How often progress is told.
_TELL_EVERY_S = 10.0


def join(
    job_file: JobFile,
    part: Annotated[
        str,
        typer.Option(
            metavar="K/N",
            help="Join the K-th of N parts of the requests; start one process for each part.",
        ),
    ] = "1/1",
    to_end: Annotated[
        bool,
        typer.Option(
            "--to-end",
            help="End with the newest records there are, and all windows with them. Actions that come later "
            "are lost.",
        ),
    ] = False,
    quiet: Quiet = False,
) -> None:
    """Make examples of impressions and actions, exactly one for each impression, until Ctrl-C or SIGTERM.

    The join section of the job file says which streams, which labels, and how long each is waited for. It
    may be killed at any moment: started again, it goes on where it was.

    \b
    Examples:
      trilith join my-job.yaml
      trilith join my-job.yaml --part 2/4
    """
    number, slash, parts = part.partition("/")
    if not (slash and number.isdecimal() and parts.isdecimal() and 1 <= int(number) <= int(parts)):
        raise typer.BadParameter(f"--part {part}: give K/N, as in 2/4, with K from 1 to N")
    from trilith.base.clock import SystemClock
    from trilith.cli.signals import StopOnSignal
    from trilith.ingest.joiner.process import JoinerProcess
    from trilith.job import load_job
    from trilith.job.open_join import open_join

    with (
        exit_codes(str(job_file)),
        StopOnSignal() as signals,
        open_join(load_job(job_file), int(number) - 1, int(parts), follow=not to_end) as plan,
        JoinerProcess(plan) as process,
    ):
        clock = SystemClock()
        told_s = clock.monotonic_s()

        def tell() -> None:
            nonlocal told_s
            if not quiet and clock.monotonic_s() >= told_s + _TELL_EVERY_S:
                told_s = clock.monotonic_s()
                typer.echo(_progress(process), err=True)

        process.run(signals.stop, tell)
        if not quiet:
            typer.echo(f"{job_file}: stopped; {_progress(process)}", err=True)


def _progress(process: JoinerProcess) -> str:
    counts = process.counts
    told = {
        "impressions": counts.impressions,
        "examples": counts.examples,
        "waiting": process.waiting,
        "corrections": counts.corrections,
        "duplicates": counts.duplicates,
        "of unused responses": counts.discarded,
        "too late": counts.too_late,
        "unusable": counts.unusable_impressions + counts.unusable_actions,
        "actions": counts.actions,
        "late": counts.actions_late,
        "without an impression": counts.actions_alone,
    }
    always = {"impressions", "examples", "waiting", "actions"}
    return ", ".join(f"{n:,} {what}" for what, n in told.items() if n or what in always)
