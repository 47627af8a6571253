"""The `trilith serve` command: train on a job's stream and serve predictions."""

from __future__ import annotations

from typing import Annotated

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.frozen import FrozenOptions, HeldPart, Listen, PartAddresses, serve_frozen
from trilith.cli.on_cluster import (
    Address,
    ClusterOptions,
    Detach,
    Replace,
    Replicas,
    Shards,
    ShowLogs,
    Standbys,
    Workers,
    deploy_on_cluster,
    reject_cluster_options,
    serve_on_cluster,
)
from trilith.cli.options import (
    AcceptChange,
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
from trilith.cli.run_setup import build_plan, load_job_for_serving, resume_spec


def serve(
    job_file: JobFile,
    store: Store = None,
    init_from: InitFrom = None,
    from_epoch: FromEpoch = None,
    reset: Reset = None,
    accept_change: AcceptChange = False,
    keep_going: KeepGoing = False,
    http: Annotated[
        str | None,
        typer.Option(
            "--http",
            metavar="HOST:PORT",
            help="Also serve the HTTP/JSON API at this address. Overrides serve.http in the job file.",
        ),
    ] = None,
    wait: Annotated[
        bool,
        typer.Option(
            "--wait",
            help="If another process is training on the store, serve its checkpoints and take over when "
            "it exits.",
        ),
    ] = False,
    frozen: Annotated[
        bool,
        typer.Option("--frozen", help="Serve one fixed checkpoint without training."),
    ] = False,
    epoch: Checkpoint = None,
    listen: Listen = None,
    part: HeldPart = None,
    parts: PartAddresses = None,
    cluster: Address = None,
    replace: Replace = False,
    detach: Detach = False,
    shards: Shards = None,
    standbys: Standbys = None,
    workers: Workers = None,
    replicas: Replicas = None,
    show_logs: ShowLogs = False,
    plain: Plain = False,
    quiet: Quiet = False,
) -> None:
    """Train on a job's stream and serve real-time predictions, until Ctrl-C or SIGTERM.

    The servers listen at serve.listen and respond once they have received the model. They keep serving after
    the stream ends. They also keep serving if the source fails, and the exit code is then 3. If too many
    records are invalid, a new model exits at once with code 5, while a resumed model keeps serving. On
    shutdown, requests in flight finish, the model is saved if the job has a store, and the exit code is 0.
    SIGHUP reloads tokens and certificates.

    With --wait, several processes can serve one job: one trains, and the others serve its checkpoints and
    forward events to it. To deploy with zero downtime, start the new process, wait until it is ready, and
    send SIGTERM to the old one. On a Ray cluster (--cluster), use --replace instead.

    With --detach, the command returns once all replicas serve and any replaced replicas have stopped, or once a
    job without replicas trains. It fails if the job makes no progress toward that for cluster.start_timeout.
    Once the new run is in charge, Ctrl-C and SIGTERM end only the wait, and trilith stop ends the job.

    With --frozen, the command serves one checkpoint and needs only read access to the store, so any number of such
    servers can run next to a job. It writes nothing but the cached ONNX export of a PyTorch module.
    For a model larger than one machine, start embedding servers with --part
    and client-facing servers with --parts.

    \b
    Examples:
      trilith serve examples/custom-csv.yaml
      trilith serve my-job.yaml --http 127.0.0.1:8080 --wait
      trilith serve my-job.yaml --cluster auto --replace
      trilith serve my-job.yaml --cluster auto --replace --detach
      trilith serve my-job.yaml --frozen
      trilith serve my-job.yaml --frozen --snapshot before-launch --listen 127.0.0.1:8600
      trilith serve my-job.yaml --frozen --part 1/2 --listen 127.0.0.1:8601
      trilith serve my-job.yaml --frozen --parts 127.0.0.1:8601 --parts 127.0.0.1:8602
      trilith predict --target 127.0.0.1:8500 --context reader=anna --candidates recipe=r01
    """
    frozen_options = FrozenOptions(epoch, listen, part, parts, http)
    needs_frozen = any(value is not None for value in (epoch, part, parts))
    if needs_frozen and not frozen:
        raise typer.BadParameter("--epoch, --snapshot, --part and --parts require --frozen")

    process_counts = {
        "shards": shards,
        "standbys": standbys,
        "workers": workers,
        "replicas": replicas,
    }
    _check_deploy_options(cluster, replace=replace, detach=detach)
    if cluster is None:
        reject_cluster_options(**process_counts, show_logs=show_logs)
    elif http is not None or wait:
        raise typer.BadParameter(
            "--http and --wait do not work with --cluster; set serve.http in the job file, and deploy "
            "with --replace"
        )
    elif listen is not None and not frozen:
        raise typer.BadParameter(
            "--listen does not work with --cluster; set serve.listen in the job file"
        )

    if wait and (from_epoch is not None or reset):
        raise typer.BadParameter(
            "--from and --reset need exclusive use of the store, so they cannot be combined with --wait"
        )
    if frozen:
        training_options = {
            "--init-from": init_from,
            "--from": from_epoch,
            "--reset": reset,
            "--accept-change": accept_change,
            "--keep-going": keep_going,
            "--wait": wait,
            "--cluster": cluster,
        }
        _reject_with_frozen([name for name, value in training_options.items() if value])

    # Messages name the job file, but a local run that has ended is named after its job.
    subject = str(job_file)
    with exit_on_error(subject):
        if frozen:
            serve_frozen(job_file, store, frozen_options, plain=plain, quiet=quiet)
        elif cluster is not None:
            from trilith.cluster.fleet.ray.shipping import JobText
            from trilith.job.opening.runtime import ProcessCounts

            job_text = JobText.read(
                job_file,
                spread=ProcessCounts(**process_counts),
                store=store,
                init_from=init_from,
                serve=True,
                keep_going=keep_going,
            )
            cluster_options = ClusterOptions(
                cluster,
                from_epoch,
                reset,
                plain=plain,
                quiet=quiet,
                show_logs=show_logs,
                accepts_change=accept_change,
            )
            if detach:
                raise typer.Exit(deploy_on_cluster(job_text, cluster_options, replace=replace))
            serve_on_cluster(job_text, cluster_options, replace=replace)
        else:
            with load_job_for_serving(
                job_file, http=http, listen=listen, shares_ports=wait, trains=True
            ) as job:
                plan = build_plan(
                    job, store=store, init_from=init_from, keep_going=keep_going, follow=True
                )
                from trilith.cli.serve_local import serve_locally
                from trilith.job.opening.serving import with_serving_process

                plan = with_serving_process(plan, job.settings)
                resume = resume_spec(plan, from_epoch, reset, accepts_change=accept_change)
                serve_locally(plan, resume, wait=wait, plain=plain, quiet=quiet)
            subject = plan.name

    if not quiet:
        typer.echo(f"{subject}: stopped", err=True)


def _check_deploy_options(cluster: str | None, *, replace: bool, detach: bool) -> None:
    """Raise BadParameter for --replace or --detach without a cluster that outlives the command."""
    if replace and cluster is None:
        raise typer.BadParameter(
            "--replace is for a cluster; add --cluster auto, or use --wait to take over from a local "
            "process"
        )
    if replace and cluster == "local":
        raise typer.BadParameter(
            "--cluster local starts a new cluster, which has no job to replace; leave out --replace"
        )
    if detach and cluster is None:
        raise typer.BadParameter(
            "--detach leaves a job running on a cluster; add --cluster auto, or leave out --detach"
        )
    if detach and cluster == "local":
        raise typer.BadParameter(
            "the cluster of --cluster local ends with this command, so --detach cannot leave a job on "
            "it; run ray start --head, and use --cluster auto"
        )


def _reject_with_frozen(options: list[str]) -> None:
    """Raise BadParameter if any options for training were given."""
    if not options:
        return
    verb = "is" if len(options) == 1 else "are"
    pronoun = "it" if len(options) == 1 else "them"
    raise typer.BadParameter(
        f"{', '.join(options)} {verb} only for training; leave {pronoun} out with --frozen "
        "(--epoch chooses a checkpoint)"
    )
