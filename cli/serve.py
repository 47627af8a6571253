"""trilith serve: learn from a job's stream and answer Predict calls, in one process."""

from __future__ import annotations

import dataclasses
from typing import Annotated

import typer

from trilith.cli.exit_codes import exit_codes
from trilith.cli.frozen import FrozenOptions, HeldPart, Listen, PartAddresses, serve_frozen
from trilith.cli.on_cluster import (
    Address,
    Replace,
    Replicas,
    Shards,
    ShowLogs,
    Standbys,
    Workers,
    refuse_numbers,
    serve_there,
    shipped,
)
from trilith.cli.options import (
    Checkpoint,
    FromEpoch,
    InitFrom,
    JobFile,
    KeepGoing,
    Plain,
    Quiet,
    Reset,
    Store,
)
from trilith.cli.running import go_on_from, planned, served_job


def serve(
    job_file: JobFile,
    store: Store = None,
    init_from: InitFrom = None,
    from_epoch: FromEpoch = None,
    reset: Reset = None,
    keep_going: KeepGoing = False,
    http: Annotated[
        str | None,
        typer.Option(
            "--http",
            metavar="HOST:PORT",
            help="Answer HTTP and JSON there as well. Default: as the job file says (serve.http).",
            show_default=False,
        ),
    ] = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="Where another process has the store, serve its checkpoints, and learn once that one has ended.",
        ),
    ] = False,
    frozen: Annotated[
        bool,
        typer.Option(
            "--frozen", help="Serve a checkpoint of the store as it is, and learn nothing."
        ),
    ] = False,
    epoch: Checkpoint = None,
    listen: Listen = None,
    part: HeldPart = None,
    parts: PartAddresses = None,
    cluster: Address = None,
    replace: Replace = False,
    shards: Shards = None,
    standbys: Standbys = None,
    workers: Workers = None,
    replicas: Replicas = None,
    show_logs: ShowLogs = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Learn from a job's stream and serve what was learned, until Ctrl-C or SIGTERM.

    The replicas listen where the job file says (serve.listen) and answer once the first block has
    arrived. They go on serving after the end of the stream, and where the source breaks off, which
    ends with exit code 3. Where too many records cannot be used, a new model ends at once with 5; one
    that was learned before goes on being served. Stopping is orderly: calls under way are finished, what
    was learned is saved where the job has a store, then it ends with 0. With --cluster it runs on a Ray
    cluster, and with --replace in place of the job that runs there: no call fails.

    With --wait any number of processes serve one job: one learns, the others answer from its checkpoints and pass
    events on to it. Start the new one, wait until it is ready, send the old one SIGTERM: no call fails. SIGHUP
    has tokens and certificates read again.

    With --frozen it serves one checkpoint of the store and learns nothing. It only reads: beside a running
    job or without one, and as many times as you start it. A model that is larger than one machine is served in
    parts: servers with --part hold its rows, and those with --parts answer clients.

    \b
    Examples:
      trilith serve examples/movielens-fm.yaml
      trilith serve my-job.yaml --http 127.0.0.1:8080 --wait
      trilith serve my-job.yaml --cluster auto --replace
      trilith serve my-job.yaml --frozen
      trilith serve my-job.yaml --frozen --snapshot before-launch --listen 127.0.0.1:8600
      trilith serve my-job.yaml --frozen --part 1/2 --listen 127.0.0.1:8601
      trilith serve my-job.yaml --frozen --parts 127.0.0.1:8601 --parts 127.0.0.1:8602
      trilith predict --target 127.0.0.1:8500 --context user_id=42 --candidates movie_id=1
    """
    options = FrozenOptions(epoch, listen, part, parts)
    if not frozen and options != FrozenOptions(None, None):
        raise typer.BadParameter(
            "--epoch, --snapshot, --listen, --part and --parts go with --frozen"
        )
    numbers = {"shards": shards, "standbys": standbys, "workers": workers, "replicas": replicas}
    if cluster is None and replace:
        raise typer.BadParameter(
            "--replace is for a cluster; add --cluster auto, or have one process take over with --wait"
        )
    if cluster is None:
        refuse_numbers(**numbers, show_logs=show_logs)
    elif http is not None or wait:
        raise typer.BadParameter(
            "--http and --wait are for one process; on a cluster set serve.http in the job file, and deploy with --replace"
        )
    if wait and (from_epoch is not None or reset):
        raise typer.BadParameter(
            "--from and --reset are for a start that has the store to itself; leave --wait out"
        )
    if frozen:
        training = {
            "--init-from": init_from,
            "--from": from_epoch,
            "--reset": reset,
            "--keep-going": keep_going,
            "--wait": wait,
        }
        _refuse_with_frozen(**training, **{"--cluster": cluster})
        with exit_codes(str(job_file)):
            serve_frozen(
                job_file, store, dataclasses.replace(options, http=http), plain=plain, quiet=quiet
            )
        if not quiet:
            typer.echo(f"{job_file}: stopped", err=True)
        return
    with exit_codes(str(job_file)):
        if cluster is not None:
            from trilith.ps.store.resume import ResumeSpec

            serve_there(
                shipped(
                    job_file,
                    numbers,
                    store=store,
                    init_from=init_from,
                    serve=True,
                    keep_going=keep_going,
                ),
                cluster,
                ResumeSpec(from_epoch, tuple(reset or ())),
                replace=replace,
                plain=plain,
                quiet=quiet,
                show_logs=show_logs,
            )
            if not quiet:
                typer.echo(f"{job_file}: stopped", err=True)
            return
        with served_job(job_file, http=http, shares_ports=wait) as (job, lobby):
            plan = planned(
                job, store=store, init_from=init_from, keep_going=keep_going, follow=True
            )
            from trilith.cli.serving import serve_here

            wanted = go_on_from(plan, from_epoch, reset)
            serve_here(plan, wanted, lobby, wait=wait, plain=plain, quiet=quiet)
        if not quiet:
            typer.echo(f"{plan.name}: stopped", err=True)


def _refuse_with_frozen(**given: object) -> None:
    """Options of a job that learns. Raises typer.BadParameter."""
    wrong = [name for name, value in given.items() if value]
    if wrong:
        raise typer.BadParameter(
            f"{', '.join(wrong)} {'is' if len(wrong) == 1 else 'are'} for a job that learns; leave "
            f"{'it' if len(wrong) == 1 else 'them'} out with --frozen (--epoch chooses a checkpoint)"
        )
