"""`trilith serve --frozen`: serve predictions from one checkpoint, without training.

A server has one of three roles. By default, it holds the whole model and serves clients. With --part, it holds the
embeddings of some buckets, and serves only those rows to other servers. With --parts, it holds no embeddings, and
serves clients with the rows that it fetches from such servers.

If the store is deleted and trained again, or replaced by a copy, the server loads the new model beside the old one, and
then restarts on the same addresses.
"""

from __future__ import annotations

import threading
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.cli.reporter import Reporter
    from trilith.job.opening.checkpoint import Checkpoint
    from trilith.job.opening.replaced_store import ReplacementWatch
    from trilith.job.plan import JobConfig
    from trilith.ps.store.removals.notice import Removals
    from trilith.ps.withdrawals import ServedWithdrawals
    from trilith.serving.config import ServingConfig
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.replica import Replica
    from trilith.serving.sharded.other_parts import OtherParts
    from trilith.serving.sharded.part import Part
    from trilith.serving.sharded.rows_service import RowsServer
    from trilith.serving.sharded.store_secret import StoreSecret
    from trilith.serving.starting import AnyServer

# The pause before the next attempt to load the model of a replaced store.
_RETRY_S = 5.0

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
    from trilith.base.units import RoutineMessage
    from trilith.cli.reporter import open_reporter
    from trilith.cli.run_setup import exit_if_starting
    from trilith.cli.signals import StopOnSignal
    from trilith.cluster.fleet.job_processes import with_events_endpoint

    config = with_events_endpoint(plan.serve, plan)
    if options.listen is not None and options.http is None:
        config = replace(config, http_port=None)  # that port belongs to the job's own server
    part, addresses = _parse_role(options)

    with (
        StopOnSignal(reloads=True) as signals,
        exit_if_starting(plan.name, signals, is_done=True),
        open_reporter(plan.name, plain=plain, quiet=quiet) as reporter,
        ExitStack() as cleanup,
    ):
        loader = _Loader(plan, options.checkpoint, config, part, addresses, reporter, signals.stop)
        model = loader.load()
        if model is None:
            return
        cleanup.enter_context(model.resources)
        server = loader.start(model, config, options.listen)
        cleanup.callback(server.stop)
        signals.deadline = None  # the server has its own deadline for the requests in flight

        # The old model serves until the new one is ready, so that no response mixes the two.
        while (successor := loader.load_successor(model)) is not None:
            same_ports = _with_ports_of(server, config)
            cleanup.close()
            model = successor
            cleanup.enter_context(model.resources)
            server = loader.start(model, same_ports, listen=None, may_change_port=False)
            cleanup.callback(server.stop)

        reporter.notify(
            RoutineMessage(f"stopped by {signals.signal_name}: finishing the requests in flight")
        )
        # Keep serving for a while as not ready, so that clients can move to other servers before this one stops.
        server.mark_not_ready()
        threading.Event().wait(signals.shutdown_delay_s(config.notice_s))


@dataclass(frozen=True, slots=True)
class _FrozenModel:
    """A loaded checkpoint. `predictor` is None for a part, which serves only rows, to callers with the `secret`."""

    epoch: int
    replica: Replica
    predictor: Predictor | None
    secret: StoreSecret | None
    watch: ReplacementWatch
    resources: ExitStack


@dataclass(frozen=True, slots=True)
class _Loader:
    """Loads and serves checkpoints in a server's role. `version` is the value of --epoch or --snapshot."""

    plan: JobConfig
    version: str | None
    config: ServingConfig
    part: Part | None
    addresses: Sequence[Sequence[str]]
    reporter: Reporter
    stop: threading.Event

    def load(self) -> _FrozenModel | None:
        """Load the store's checkpoint and warm it up. Return None if a signal comes first."""
        from trilith.base.clock import SystemClock
        from trilith.job.opening.checkpoint import open_checkpoint
        from trilith.job.opening.replaced_store import ReplacementWatch
        from trilith.serving.sharded.part import NO_BUCKETS

        if self.part is not None:
            buckets = self.part.buckets
        elif self.addresses:
            buckets = NO_BUCKETS  # other servers hold all embeddings
        else:
            buckets = None  # this server holds them all

        plan = self.plan
        clock = SystemClock()
        notify = self.reporter.notify
        self.reporter.show_step("reading the model")
        checkpoint = open_checkpoint(plan, plan.store_url, self.version, notify, is_served=True)
        watch = ReplacementWatch(plan.store_url or "", checkpoint, clock, notify)
        secret = None if buckets is None else self._read_secret(checkpoint)
        replica = checkpoint.read_replica(
            clock, shared=self.config.is_multiprocess, buckets=buckets
        )

        with ExitStack() as resources:
            withdrawals = resources.enter_context(_following_removals(checkpoint, replica, watch))
            predictor = None
            if self.part is None:
                predictor = self._prepare_predictor(
                    checkpoint, replica, withdrawals, secret, resources
                )
                if predictor is None:
                    return None
            epoch = checkpoint.manifest.at.epoch
            return _FrozenModel(epoch, replica, predictor, secret, watch, resources.pop_all())

    def load_successor(self, model: _FrozenModel) -> _FrozenModel | None:
        """Wait until the model is outdated (see ReplacementWatch), and load the store's new one. Return None if a signal comes first."""
        from trilith.base.errors import TrilithError

        reported = ""
        while model.watch.wait(self.stop):
            try:
                return self.load()
            except TrilithError as error:
                if str(error) != reported and not self.stop.is_set():
                    reported = str(error)
                    self.reporter.notify(f"still serving the store's previous model: {error}")
                self.stop.wait(_RETRY_S)
        return None

    def start(
        self,
        model: _FrozenModel,
        config: ServingConfig,
        listen: str | None,
        *,
        may_change_port: bool = True,
    ) -> AnyServer | RowsServer:
        """Start a server for a model, and report its address. Raises ServerStartError.

        may_change_port: Whether to use a free port if that of the job file is busy, and `listen` is None.
        """
        from trilith.base.clock import SystemClock
        from trilith.base.units import AddressMessage
        from trilith.cli.predict import describe_freshness
        from trilith.serving.sharded.rows_service import RowsServer
        from trilith.serving.starting import http_url, start_server, start_with_port_fallback

        clock = SystemClock()
        name = self.plan.name
        if listen is not None:
            config = _with_listen_address(config, listen)

        server: AnyServer | RowsServer
        if model.predictor is None:
            assert self.part is not None  # noqa: S101  # only a part has no predictor
            server = RowsServer(model.replica, self.part, config, model.secret)
            server.start()
            activity = f"holding part {self.part} of {name}, {model.replica.stats().rows:,} rows,"
        else:
            if self.addresses:
                # Threads that wait for embeddings leave the CPU free for other predictions.
                config = replace(config, parallel_predictions=config.threads)
            start = start_with_port_fallback if may_change_port and listen is None else start_server
            server = start(model.predictor, clock, config)
            if url := http_url(server):
                self.reporter.notify(AddressMessage(f"serving HTTP at {url}"))
            activity = f"serving {name}"

        version = model.replica.version()
        freshness = describe_freshness(version, version.staleness_s(clock.now_us()))
        self.reporter.notify(
            AddressMessage(
                f"{activity} on {server.target}, frozen at epoch {model.epoch}, {freshness}; Ctrl-C stops"
            )
        )
        return server

    def _read_secret(self, checkpoint: Checkpoint) -> StoreSecret:
        """Return the secret that the servers of a split model share, and that their clients lack."""
        from trilith.base.clock import SystemClock
        from trilith.ps.store.lifecycle.choice import choose_checkpoint
        from trilith.serving.sharded.store_secret import StoreSecret

        location = checkpoint.location
        return StoreSecret(
            location,
            checkpoint.manifest,
            lambda: choose_checkpoint(location, self.version, lambda _: None, is_served=True),
            SystemClock(),
        )

    def _prepare_predictor(
        self,
        checkpoint: Checkpoint,
        replica: Replica,
        withdrawals: ServedWithdrawals,
        secret: StoreSecret | None,
        resources: ExitStack,
    ) -> Predictor | None:
        """Return a warmed-up predictor, or None if a signal comes before the parts are reachable."""
        from trilith.base.clock import SystemClock
        from trilith.cli.run_setup import run_unless_stopped

        other_parts = None
        if self.addresses:
            other_parts = _connect_parts(replica, self.addresses, self.config, secret)
            resources.callback(other_parts.close)
        predictor = checkpoint.spec.predictor(replica, SystemClock(), other_parts)
        predictor.withdrawals = withdrawals

        if other_parts is None:
            self.reporter.show_step("preparing the model")
            run_unless_stopped(predictor.warm_up_model, self.stop)
            return predictor
        self.reporter.show_step("waiting for the parts")
        are_reachable = other_parts.wait_reachable(
            self.stop, self.reporter.notify, predictor.warm_up_model
        )
        return predictor if are_reachable else None


@contextmanager
def _following_removals(
    checkpoint: Checkpoint, replica: Replica, watch: ReplacementWatch
) -> Iterator[ServedWithdrawals]:
    """Apply the store's removals to a frozen model within the context, and yield its withdrawals."""
    from trilith.ps.store.removals.stored import StoredRemovals, follow_removals
    from trilith.ps.withdrawals import ServedWithdrawals

    features = checkpoint.spec.examples.features
    withdrawals = ServedWithdrawals()

    def apply(removals: Removals) -> None:
        replica.forget(features, removals.deletions)
        withdrawals.update(removals.withdrawals)
        watch.skips = removals.skips

    stored = StoredRemovals(checkpoint.location)
    apply(stored.read())
    with follow_removals(lambda: stored, apply, is_urgent=features.recommended is not None):
        yield withdrawals


def _with_ports_of(server: AnyServer | RowsServer, config: ServingConfig) -> ServingConfig:
    """Return the settings with which another server takes the addresses of a running one."""
    from trilith.serving.sharded.rows_service import RowsServer

    if isinstance(server, RowsServer):
        return _with_listen_address(config, server.target)
    return replace(
        server.config,
        port=server.port,
        http_port=server.http_port,
        metrics_port=server.metrics_port,
    )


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
    replica: Replica,
    addresses: Sequence[Sequence[str]],
    config: ServingConfig,
    secret: StoreSecret | None,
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
            PartClient(
                Part(number, len(addresses)), targets, rule, token=token, secret=secret, tls=tls
            )
            for number, targets in enumerate(addresses, start=1)
        ],
        rule,
    )
