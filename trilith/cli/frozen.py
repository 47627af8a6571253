"""`trilith serve --frozen`: serve predictions from one checkpoint, without training.

A server has one of three roles. By default, it holds the whole model and serves clients. With --part, it holds the
embeddings of some buckets, and serves only those rows to other servers. With --parts, it holds no embeddings, and
serves clients with the rows that it fetches from such servers.
"""

from __future__ import annotations

import threading
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.job.plan import JobConfig
    from trilith.serving.config import ServingConfig
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.replica import Replica
    from trilith.serving.sharded.other_parts import OtherParts
    from trilith.serving.sharded.part import Part
    from trilith.serving.sharded.rows_service import RowsServer
    from trilith.serving.starting import AnyServer

Listen = Annotated[
    str | None,
    typer.Option(
        "--listen",
        metavar="HOST:PORT",
        help="Serve gRPC at this address. Default: serve.listen from the job file, or with --frozen a "
        "free port if that is in use.",
    ),
]

HeldPart = Annotated[
    str | None,
    typer.Option(
        "--part",
        metavar="K/N",
        help="With --frozen, serve part K of N of the embeddings to servers started with --parts. Clients "
        "cannot call it.",
    ),
]
PartAddresses = Annotated[
    list[str] | None,
    typer.Option(
        "--parts",
        metavar="HOST:PORT[,HOST:PORT]",
        help="With --frozen, fetch embeddings from servers started with --part. Give this option once "
        "per part, in order, listing that part's servers.",
    ),
]


@dataclass(frozen=True, slots=True)
class FrozenOptions:
    """The command-line options of `serve --frozen`."""

    checkpoint: str | None
    listen: str | None
    part: str | None = None
    parts: Sequence[str] | None = None
    http: str | None = None


def serve_frozen(
    job_file: Path, store: str | None, options: FrozenOptions, *, plain: bool, quiet: bool
) -> None:
    """Serve a checkpoint until a signal arrives."""
    from trilith.cli.run_setup import load_job_for_serving

    # With --listen or --part, do not open the job file's ports for predictions.
    replicas = 1 if options.listen is None and options.part is None else 0
    with load_job_for_serving(job_file, http=options.http, replicas=replicas) as job:
        from trilith.job.planner import resolve_job_config
        from trilith.job.schema.compatibility import require_compatible

        plan = resolve_job_config(job, store=store)
        if options.part or options.parts:
            require_compatible(job.document, "--parts", typer.BadParameter)
        _serve(plan, options, plain=plain, quiet=quiet)


def _serve(plan: JobConfig, options: FrozenOptions, *, plain: bool, quiet: bool) -> None:
    from trilith.base.clock import SystemClock
    from trilith.base.units import AddressMessage, RoutineMessage
    from trilith.cli.predict import describe_freshness
    from trilith.cli.reporter import open_reporter
    from trilith.cli.run_setup import exit_if_starting, run_unless_stopped
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.job_processes import with_events_endpoint
    from trilith.job.opening.checkpoint import open_checkpoint
    from trilith.ps.store.records.deletions import follow_deletions
    from trilith.ps.store.records.versioned import poll_in_background
    from trilith.ps.store.records.withdrawals import refresh_withdrawals
    from trilith.serving.sharded.part import NO_BUCKETS
    from trilith.serving.starting import http_url

    clock = SystemClock()
    config = with_events_endpoint(plan.serve, plan)
    if options.listen is not None and options.http is None:
        config = replace(config, http_port=None)  # that port belongs to the job's own server

    part, addresses = _parse_role(options)
    if part is not None:
        buckets = part.buckets
    elif addresses:
        buckets = NO_BUCKETS  # other servers hold all embeddings
    else:
        buckets = None  # this server holds them all

    with (
        StopOnSignal(reloads=True) as signals,
        exit_if_starting(plan.name, signals, is_done=True),
        open_reporter(plan.name, plain=plain, quiet=quiet) as reporter,
    ):
        reporter.show_step("reading the model")
        checkpoint = open_checkpoint(
            plan, plan.store_url, options.checkpoint, reporter.notify, is_served=True
        )
        replica = checkpoint.read_replica(clock, shared=config.is_multiprocess, buckets=buckets)

        with ExitStack() as cleanup:
            # The weights are frozen, but deletions of users and withdrawals of items still take effect.
            forget = partial(replica.forget, checkpoint.spec.examples.features)
            cleanup.enter_context(follow_deletions(lambda: checkpoint.location, forget))

            server: AnyServer | RowsServer
            if part is not None:
                server = _serve_rows(replica, part, config, options.listen)
                activity = f"holding part {part} of {plan.name}, {replica.stats().rows:,} rows,"
            else:
                other_parts = _connect_parts(replica, addresses, config) if addresses else None
                predictor = checkpoint.spec.predictor(replica, clock, other_parts)
                refresh = partial(refresh_withdrawals, checkpoint.location, predictor.withdrawals)
                refresh()
                poll_in_background(refresh, signals.stop)

                if other_parts is not None:
                    # Threads that wait for embeddings leave the CPU free for other predictions.
                    config = replace(config, parallel_predictions=config.threads)
                    reporter.show_step("waiting for the parts")
                    cleanup.callback(other_parts.close)
                    are_reachable = other_parts.wait_reachable(
                        signals.stop, reporter.notify, predictor.warm_up_model
                    )
                    if not are_reachable:
                        return
                else:
                    reporter.show_step("preparing the model")
                    run_unless_stopped(predictor.warm_up_model, signals.stop)

                server = _start_server(predictor, config, options.listen)
                if url := http_url(server):
                    reporter.notify(AddressMessage(f"serving HTTP at {url}"))
                activity = f"serving {plan.name}"
            cleanup.callback(server.stop)
            signals.deadline = None  # the server has its own deadline for the requests in flight

            version = replica.version()
            freshness = describe_freshness(version, version.staleness_s(clock.now_us()))
            reporter.notify(
                AddressMessage(
                    f"{activity} on {server.target}, frozen at epoch {checkpoint.manifest.at.epoch}, {freshness}; Ctrl-C stops"
                )
            )

            signals.stop.wait()
            reporter.notify(
                RoutineMessage(
                    f"stopped by {signals.signal_name}: finishing the requests in flight"
                )
            )
            # Keep serving for a while as not ready, so that clients can move to other servers before this one stops.
            server.mark_not_ready()
            threading.Event().wait(signals.shutdown_delay_s(config.notice_s))


def _parse_role(options: FrozenOptions) -> tuple[Part | None, list[list[str]]]:
    """Return the part of --part, and the addresses of each part's servers from --parts. At most one is given."""
    from trilith.serving.errors import ConfigError
    from trilith.serving.sharded.part import Part

    part = None
    if options.part is not None:
        try:
            part = Part.parse(options.part)
        except ConfigError as error:
            raise typer.BadParameter(f"--part: {error}") from error

    addresses = [_parse_addresses(argument) for argument in options.parts or ()]
    if part is not None and addresses:
        raise typer.BadParameter(
            "--part and --parts cannot be combined: use --part on embedding servers, and --parts on "
            "the servers that clients call"
        )
    return part, addresses


def _start_server(predictor: Predictor, config: ServingConfig, listen: str | None) -> AnyServer:
    """Start a server at `listen`. If that is None, use the job file's port, or a free port if it is busy."""
    from trilith.base.clock import SystemClock
    from trilith.serving.starting import start_server, start_with_port_fallback

    if listen is None:
        return start_with_port_fallback(predictor, SystemClock(), config)
    return start_server(predictor, SystemClock(), _with_listen_address(config, listen))


def _serve_rows(
    replica: Replica, part: Part, config: ServingConfig, listen: str | None
) -> RowsServer:
    """Start an embedding server at exactly the configured address. Raises ServerStartError."""
    from trilith.serving.sharded.rows_service import RowsServer

    server = RowsServer(
        replica, part, config if listen is None else _with_listen_address(config, listen)
    )
    server.start()
    return server


def _with_listen_address(config: ServingConfig, listen: str) -> ServingConfig:
    host, _, port = listen.rpartition(":")
    if not host or not port.isdecimal():
        raise typer.BadParameter(f"--listen {listen} is not HOST:PORT; for instance 127.0.0.1:8501")
    return replace(config, host=host, port=int(port), metrics_port=None)


def _parse_addresses(argument: str) -> list[str]:
    from trilith.base.rpc.addresses import is_host_port

    addresses = [address.strip() for address in argument.split(",")]
    for address in addresses:
        if not is_host_port(address):
            raise typer.BadParameter(
                f"--parts {argument}: {address!r} is not HOST:PORT; for instance --parts a:8501,b:8501 --parts c:8501"
            )
    return addresses


def _connect_parts(
    replica: Replica, addresses: Sequence[Sequence[str]], config: ServingConfig
) -> OtherParts:
    """Connect a replica to the embedding servers, using the job's own token and TLS settings."""
    from trilith.base.rpc.certificates import internal_client_tls
    from trilith.base.rpc.tokens import ClientToken, pick_internal_token
    from trilith.serving.sharded.other_parts import OtherParts
    from trilith.serving.sharded.part import Part
    from trilith.serving.sharded.part_client import PartClient
    from trilith.serving.sharded.version_rules import OneVersion

    rule = OneVersion(replica.version())
    token = ClientToken(pick_internal_token(config.tokens))
    tls = internal_client_tls(config.tls)
    return OtherParts(
        replica,
        [
            PartClient(Part(number, len(addresses)), targets, rule, token=token, tls=tls)
            for number, targets in enumerate(addresses, start=1)
        ],
        rule,
    )
