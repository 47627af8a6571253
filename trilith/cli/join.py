"""The `trilith join` command: join impressions with actions into training examples."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from trilith.base.jit.compilation import on_first_compile
from trilith.cli.exit_codes import exit_on_error
from trilith.cli.options import JobFile, Quiet

if TYPE_CHECKING:
    from trilith.ingest.joiner.process import JoinerProcess

# The interval between progress lines.
_REPORT_EVERY_S = 10.0
# The pause between attempts during an outage of Kafka.
_RETRY_S = 2.0


def join(
    job_file: JobFile,
    part: Annotated[
        str,
        typer.Option(
            metavar="K/N",
            help="Process only share K of N of the requests. Start one process for each share.",
        ),
    ] = "1/1",
    to_end: Annotated[
        bool,
        typer.Option(
            "--to-end",
            help="Stop at the current end of the streams and close all label windows. Later actions are "
            "lost.",
        ),
    ] = False,
    quiet: Quiet = False,
) -> None:
    """Join impressions with user actions into labeled examples, until Ctrl-C or SIGTERM.

    Each impression yields exactly one example. The job file's join section defines the streams, the labels
    and their time windows. The command is safe to kill, and resumes where it stopped. Set join.joiners to
    the number of these processes, so that the server runs no joiner.

    \b
    Examples:
      trilith join my-job.yaml
      trilith join my-job.yaml --part 2/4
    """
    number, _, parts = part.partition("/")
    is_fraction = number.isdecimal() and parts.isdecimal()
    if not (is_fraction and 1 <= int(number) <= int(parts)):
        raise typer.BadParameter(f"--part {part}: give K/N, as in 2/4, with K from 1 to N")
    part_index = int(number) - 1  # the option counts from 1

    from trilith.base.clock import SystemClock
    from trilith.cli.signals import StopOnSignal
    from trilith.ingest.errors import SinkError, SourceError
    from trilith.ingest.joiner.process import JoinerProcess
    from trilith.job import load_job
    from trilith.job.opening.join import open_join
    from trilith.job.schema.compatibility import require_compatible

    with (
        exit_on_error(str(job_file)),
        on_first_compile(lambda line: None if quiet else typer.echo(line, err=True)),
        StopOnSignal() as signals,
    ):
        job = load_job(job_file)
        require_compatible(job.document, "trilith join")
        clock = SystemClock()
        kafka = None if job.settings.join is None else job.settings.join.kafka
        reported_s = clock.monotonic_s()

        # `give_up_s` is the deadline for retries. It is None while the joiner runs, and an outage then sets it. A
        # failure at the first start is not retried, because its usual cause is a wrong setting, so the first deadline
        # has already passed.
        give_up_s: float | None = reported_s

        def report_progress() -> None:
            nonlocal reported_s
            if not quiet and clock.monotonic_s() >= reported_s + _REPORT_EVERY_S:
                reported_s = clock.monotonic_s()
                typer.echo(_format_progress(process), err=True)

        while True:
            try:
                with (
                    open_join(job, part_index, int(parts), follow=not to_end) as plan,
                    JoinerProcess(plan) as process,
                ):
                    give_up_s = None
                    process.run(signals.stop, report_progress)
                break
            except (SinkError, SourceError) as error:
                is_permanent = isinstance(error, SourceError) and not error.is_outage
                if kafka is None or is_permanent:
                    raise

                now_s = clock.monotonic_s()
                if give_up_s is None:  # the outage has just begun
                    give_up_s = now_s + kafka.max_outage
                if now_s >= give_up_s or signals.stop.wait(_RETRY_S):
                    raise
                waiting = f"retrying for {give_up_s - now_s:,.0f} s more (join.kafka.max_outage)"
                typer.echo(f"{job_file}: {error}; {waiting}", err=True)

        if not quiet:
            typer.echo(f"{job_file}: stopped\n{_format_progress(process)}", err=True)


def _format_progress(process: JoinerProcess) -> str:
    """Format the joiner's counts. They continue on further lines, because no other report has them."""
    from trilith.base.formatting import pack_lines

    counts = process.counts
    counts_by_label = {
        "impressions": counts.impressions,
        "examples": counts.examples,
        "waiting": process.waiting_count,
        "corrections": counts.corrections,
        "duplicates": counts.duplicates,
        "with a repeated request ID": counts.retries,
        "from unused responses": counts.discarded,
        "too late": counts.too_late,
        "rejected by the broker": counts.rejected,
        "unusable": counts.unusable_impressions + counts.unusable_actions,
        "actions": counts.actions,
        "matched": counts.actions_matched,
        "late": counts.actions_late,
        "without an impression": counts.actions_alone,
        "still unmatched": counts.actions_waiting,
        "lost": counts.lost_impressions + counts.lost_actions,
        "reports of shown items": counts.reports,
        "reports missing": counts.reports_missing,
        "reports unmatched": counts.reports_unmatched,
    }
    always_shown = {"impressions", "examples", "waiting", "actions"}
    fields = [
        f"{count:,} {label}"
        for label, count in counts_by_label.items()
        if count or label in always_shown
    ]
    lines = [*pack_lines(fields, separator=", ")]
    if reason := process.waits_for:
        lines.append(reason)
    return "\n".join(lines)
