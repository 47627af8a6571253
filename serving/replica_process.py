"""The replica process, which serves predictions, receives model updates and reports to the coordinator."""

from __future__ import annotations

import logging
import threading
import uuid
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import JobBusyError
from trilith.base.machine import memory_limit_bytes
from trilith.base.rpc.addresses import join_host_port
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.net.stored_blocks import StoredBlocks
from trilith.ps.store.formats.rows import ALL_BUCKETS
from trilith.ps.store.records.deletions import read_deletions
from trilith.ps.store.records.versioned import poll_in_background
from trilith.ps.store.records.withdrawals import read_withdrawals
from trilith.ps.store.removals.stored import StoredRemovals
from trilith.serving.background_task import BackgroundTask
from trilith.serving.errors import ServerStartError
from trilith.serving.heartbeat import ReplicaCounts, ReplicaHeartbeat
from trilith.serving.model_set import ModelSet, model_status
from trilith.serving.multiprocess.confirmations import Confirmations
from trilith.serving.multiprocess.process_pool import MultiprocessServer
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.follower import replica_status
from trilith.serving.replica.replication import LeaderReplication
from trilith.serving.replica.row_store import shared_store_factories
from trilith.serving.replica.served_blocks import build_replica, replication_selection
from trilith.serving.server.port_claims import announce_owner, announce_ready, has_ready_replica
from trilith.serving.server.rejections import RejectionWindow
from trilith.serving.server.request_counts import RequestCounts
from trilith.serving.server.served_models import ModelsReport
from trilith.serving.server.server import PredictServer
from trilith.serving.sharded.part_exchange import PartExchange
from trilith.serving.starting import create_server, http_url, start_server, start_with_port_fallback

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.clock import Clock
    from trilith.model.features import FeatureSpec
    from trilith.model.model import Model
    from trilith.ps.deletions import Deletions
    from trilith.ps.net.access import DataAccess
    from trilith.ps.net.receiver import Connect
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.serving.config import ServingConfig
    from trilith.serving.heartbeat import DesiredReplicaState, ReplicaCoordination
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.server.port_claims import Addresses
    from trilith.serving.server.served_models import ServedModels
    from trilith.serving.sharded.part import Part
    from trilith.serving.starting import AnyServer

logger = logging.getLogger(__name__)

BEAT_S = 0.5
# How long stop() waits beyond the notice period and the server's grace period.
_STOP_S = 15.0
# How long a part of a replaced run serves its rows to peers that are still finishing their requests. They get their
# command to stop at the same time, so this only has to cover a slow machine. It must stay below _STOP_S.
_LINGER_S = 10.0
_ANY_ADDRESS = ("0.0.0.0", "::", "[::]")  # noqa: S104  # compared with, not bound


class _AppliedState(NamedTuple):
    """The instructions that a replica has carried out, for whose confirmation the coordinator may wait."""

    withdrawals_version: int
    deletions_version: int
    models: ModelsReport


class ReplicaProcess:
    """One serving replica: its server, its weights, and the replication that keeps them current.

    The replica sends a heartbeat every `beat_s` seconds and gets its desired state in reply. If the
    coordinator or the shards are unreachable, it keeps serving the weights it has. Health checks report
    SERVING from when the model is loaded until the replica is told to stop.

    Requests are answered by threads of this process (PredictServer), or by child processes (MultiprocessServer).
    In both cases, this process holds and updates the weights of all models.

    The heartbeat thread applies the desired state, and hands the steps that may block to `_deletion_task` and
    `_routing_task`. Once the replica has started, each of these fields has one writer, and other threads only read it:

    - The heartbeat thread writes `_deletions`, `_desired_models`, `_polls_store` and `_is_coordinator_up`.
    - The deletion task writes `_applied_deletions_version`.
    - The thread that polls the store writes `_stored_deletions`.
    """

    def __init__(
        self,
        number: int,
        *,
        shards: int,
        specs: Callable[[int], Sequence[ShardSpec]],
        features: FeatureSpec,
        make_model: Callable[[], Model],
        config: ServingConfig,
        coordination: ReplicaCoordination,
        connect: Connect,
        store: Location | None,
        clock: Clock,
        fingerprint: str,
        node: str,
        node_ip: str | None = None,
        beat_s: float = BEAT_S,
        notice_s: float | None = None,
        any_port: bool = True,
        impressions: ImpressionSink | None = None,
        part: Part | None = None,
        access: DataAccess | None = None,
        name: str | None = None,
        checkpoints: Location | None = None,
    ) -> None:
        """Create replica `number` for a job with `shards` shards.

        specs: Returns the shard specs for any shard count.
        connect: Opens a connection to a shard leader.
        store: The preferred source of base snapshots.
        node, node_ip: This machine's name and IP address.
        checkpoints: The store, if any, from which to load a checkpoint while model updates are paused, and from which to
            read withdrawals and deletions while no coordinator sends them.
        notice_s: How long to keep serving after NOT_SERVING.
        any_port: Whether to fall back to a free port.
        part: The partition of the embeddings to hold (default: all). It requires the credentials `access`.
        name: The model's name in requests.
        impressions: Where to log the items shown.
        """
        shard_specs = specs(shards)
        buckets = None if part is None else part.buckets
        self.replica = build_replica(
            shard_specs,
            clock,
            make_model=make_model,
            shared=config.is_multiprocess or config.in_child,
            buckets=buckets,
            awaits_catch_up=True,
            layer_sync_interval_s=config.layer_sync_interval_s,
        )

        self.process = uuid.uuid4().hex
        self._number = number
        self._node = node
        self._machine_bytes = memory_limit_bytes()
        self._node_ip = node_ip
        self._fingerprint = fingerprint
        self._config = config
        self._clock = clock
        self._coordination = coordination
        self._beat_s = beat_s
        self._notice_s = config.notice_s if notice_s is None else notice_s
        self._any_port = any_port
        self._impressions = impressions

        self._exchange: PartExchange | None = None
        if part is not None:
            if access is None:
                raise ValueError(
                    "`access` is required when `part` is set, because replicas that split a model call "
                    "each other"
                )
            self._exchange = PartExchange(self.replica, part, access, config, clock, host=node_ip)
        weights = None if self._exchange is None else self._exchange.weights
        self._predictor = Predictor(
            features, make_model, self.replica, clock, name=name, weights=weights
        )
        self.withdrawals = self._predictor.withdrawals

        self._checkpoints = checkpoints
        open_blocks = partial(
            StoredBlocks, model=shard_specs[0].model, clock=clock, buckets=buckets or ALL_BUCKETS
        )
        base_blocks = None if store is None else open_blocks(store)
        checkpoint_blocks = None if checkpoints is None else open_blocks(checkpoints)
        self.replication = LeaderReplication(
            self.replica,
            specs,
            connect,
            base_blocks,
            checkpoint_blocks,
            self.request_heartbeat,
            replication_selection(shard_specs, buckets),
        )

        self.server: AnyServer | None = None
        self._models: ModelSet | None = None
        # The instruction that `_models` received last, or None before the first.
        self._desired_models: ServedModels | None = None

        # `_deletions` is the newest known list. A polling thread puts the list from the store into
        # `_stored_deletions`, where the heartbeat thread picks it up. The applied version is 0 until a list has been
        # applied.
        self._deletions = self._stored_deletions = NO_DELETIONS
        self._applied_deletions_version = 0
        self._deletion_task = BackgroundTask("deletions")
        self._routing_task = BackgroundTask("routing table")

        self._rejections = RejectionWindow()
        self._confirmations = Confirmations(self._applied_state())

        self._is_listening = False
        self._is_marked_not_ready = False
        # This lock keeps listen() from starting the server after mark_not_ready().
        self._open_lock = threading.Lock()
        # The announcements to other replicas on the same ports, which mark_not_ready() ends. They have their own lock,
        # because a change of the weights may add one while listen() runs.
        self._announcements = ExitStack()
        self._announce_lock = threading.Lock()
        # The reason why the server failed to start, if it did.
        self._fault: str | None = None
        # Whether the job has ended, so that the replica serves its last weights without heartbeats.
        self.is_behind = False
        # Whether withdrawals and deletions come from the store, because no coordinator sends them.
        self._polls_store = False
        self._is_coordinator_up = True

        # The heartbeat thread waits on this condition for the next two flags.
        self._changed = threading.Condition()
        self._is_heartbeat_requested = False
        self._stopping = False
        self._ended = threading.Event()
        self._thread = threading.Thread(
            target=self._heartbeat_loop, name="replica-beat", daemon=True
        )

    @property
    def address(self) -> str:
        """The host:port at which clients can reach the server, or "" before it listens."""
        if self.server is None or not self._is_listening:
            return ""
        return join_host_port(self._advertised_host(self._config.host), self.server.port)

    @property
    def http_url(self) -> str:
        """The URL at which clients can reach the HTTP API, or "" if there is none."""
        if self.server is None:
            return ""
        return http_url(self.server, self._advertised_host(self._config.http_host))

    @property
    def is_loading_external_model(self) -> bool:
        """Whether the server is still loading another job's model that is to become its main model."""
        return self._models is not None and self._models.is_loading_external_model

    @property
    def is_serving(self) -> bool:
        """Whether the replica is listening, has loaded its model and is not shutting down."""
        return self._is_listening and self.replica.ready and not self._is_marked_not_ready

    @property
    def uses_child_processes(self) -> bool:
        """Whether child processes answer the requests, rather than threads of this process."""
        return isinstance(self.server, MultiprocessServer)

    @property
    def max_stop_s(self) -> float:
        """The longest time that stop() can take."""
        return self._notice_s + self._config.grace_s + _STOP_S

    def start(self) -> None:
        """Start serving, sending heartbeats and fetching model updates. Raises ServerStartError.

        If another replica of the job is ready on the same port, this one accepts connections only once it is ready too.
        """
        config = self._config
        if config.shares_port and has_ready_replica(config.client_ports.values()):
            self.start_when_ready()
            return

        server: AnyServer | None = self._start_child_server()
        if server is None:
            start = start_with_port_fallback if self._any_port else start_server
            server = start(self._predictor, self._clock, self._config, self._impressions)
        else:
            try:
                server.start()
            except BaseException:
                server.stop(0)
                raise
        self._is_listening = True
        self._start_serving(server)
        self._announce_listening(server.config)

    def start_without_listening(self) -> None:
        """Start heartbeats and replication, but accept no connections until listen() is called."""
        server = self._start_child_server() or create_server(
            self._predictor, self._clock, self._config, self._impressions
        )
        if isinstance(server, MultiprocessServer):
            try:
                server.launch()  # the processes warm up other jobs' models before they listen
            except BaseException:
                server.stop(0)
                raise
        self._start_serving(server)

    def start_when_ready(self) -> None:
        """Start the replica, and accept connections once its model is loaded. Heartbeats report errors."""
        self.start_without_listening()
        thread = threading.Thread(target=self._listen_when_ready, name="replica-open", daemon=True)
        self.replica.when_ready(thread.start)

    def listen(self) -> None:
        """Warm up and accept connections, unless already listening or shutting down. Weights must be loaded.

        A part of a model first waits for the other parts, until the replica stops.
        Raises ServerStartError, or the errors of Predictor.predict().
        """
        server = self.server
        if server is not None:
            if self._exchange is None:
                server.warm_up()
            elif not self._exchange.weights.call_when_reachable(server.warm_up):
                return

        with self._open_lock:
            if server is not None and not self._is_listening and not self._is_marked_not_ready:
                server.start()
                self._is_listening = True
                self._announce_listening(server.config)
        self.request_heartbeat()

    def wait_serving(self, timeout_s: float) -> None:
        """Wait until a model that the replica has loaded has also reached its serving processes, if it has any."""
        if isinstance(self.server, MultiprocessServer) and self.replica.ready:
            self.server.wait_serving(timeout_s)

    def wait_current(self, timeout_s: float) -> bool:
        """Wait until all serving processes and catalogs have the replica's present model version. Return False on timeout."""
        return self.server is not None and self.server.wait_current(timeout_s)

    def stop_following_job(self) -> None:
        """Stop heartbeats and model updates after training has ended, but keep serving until stop()."""
        self.is_behind = True
        self.replication.stop()

    def mark_not_ready(self) -> None:
        """Report NOT_SERVING to health checks, but keep serving."""
        with self._open_lock:
            self._is_marked_not_ready = True
        with self._announce_lock:
            self._announcements.close()
        if self._exchange is not None:
            self._exchange.mark_not_ready()
        if self.server is not None:
            self.server.mark_not_ready()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the replica has shut down. Return False on timeout."""
        return self._ended.wait(timeout_s)

    def stop(self) -> bool:
        """Shut down gracefully, and return whether that finished in time. Thread-safe and idempotent."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        # The heartbeat thread normally shuts the replica down, but it may never have started.
        if not self._thread.is_alive() and not self._ended.is_set():
            self._shut_down()
        return self._ended.wait(self.max_stop_s)

    def hello(self) -> ReplicaHeartbeat:
        """Return the replica's current heartbeat."""
        # Omit heartbeat failures, since they are over once the coordinator reads this.
        fault = self._fault or self.replication.fault
        exchange = self._exchange
        server = self.server
        status = replica_status(self.address, self.replica, self.replication.follower, fault)
        applied = self._applied_state()

        silent_pids: tuple[int, ...] = ()
        if isinstance(server, MultiprocessServer):
            # This follows the status, so that the processes normally serve the model version that it reports.
            poll = server.poll()
            applied = self._confirmations.update(
                applied, poll=poll, confirmed_poll=server.confirmed_poll
            )
            silent_pids = server.silent_pids
            status = replace(
                status,
                ready=status.ready and server.is_responsive,
                last_error=status.last_error or server.fault,
                serving_pid=next(iter(server.pids), None) if self._config.in_child else None,
            )
        elif server is not None:
            status = replace(status, why_in_threads=self._config.why_in_threads or None)

        requests = RequestCounts() if server is None else server.request_counts()
        predictions = {} if server is None else server.predictions_by_model()
        status = replace(status, removed_features=requests.removed_features)
        return ReplicaHeartbeat(
            replica=self._number,
            process=self.process,
            node=self._node,
            machine_bytes=self._machine_bytes,
            fingerprint=self._fingerprint,
            shards=self.replica.shard_count,
            status=status,
            part=None if exchange is None else exchange.part,
            deletions_version=applied.deletions_version,
            rows_address="" if exchange is None else exchange.address,
            http_url=self.http_url,
            withdrawals_version=applied.withdrawals_version,
            layer_requests=self.replica.layer_requests,
            port_fault=self._config.port_fault,
            silent_pids=silent_pids,
            rejections=self._rejections.update(requests, self._clock.monotonic_s()),
            models=applied.models.with_answers(predictions),
            counts=ReplicaCounts(
                requests,
                self.replica.blocks_applied,
                self.replica.staleness_by_shard(),
            ),
        )

    def _applied_state(self) -> _AppliedState:
        """Return the instructions that this process has carried out. Child processes may still lack them."""
        deletions_version = self._applied_deletions_version
        if self._models is None:
            models = ModelsReport(models=(model_status(self._predictor),))
        else:
            models = self._models.report()
        if self._desired_models is not None:
            # A deletion is confirmed only once every model has applied it.
            deletions_version = min(deletions_version, models.deletions_version)
        return _AppliedState(self.withdrawals.current.version, deletions_version, models)

    def _advertised_host(self, host: str) -> str:
        return self._node_ip if host in _ANY_ADDRESS and self._node_ip is not None else host

    def _announce_listening(self, config: ServingConfig) -> None:
        """Let the job's other replicas on this machine know that this one listens, and when it is ready."""
        if not config.shares_port:
            return
        own_ports = list(config.client_ports.values())
        all_ports = [*own_ports, *config.job_ports.values()]

        def announce(state: Callable[[Addresses, ExitStack], None], ports: Addresses) -> None:
            with self._announce_lock:
                if not self._is_marked_not_ready:
                    state(ports, self._announcements)

        announce(announce_owner, own_ports)
        self.replica.when_ready(partial(announce, announce_ready, all_ports))

    def _start_child_server(self) -> MultiprocessServer | None:
        """Start the sole child process that serves by default, or return None if this replica has none.

        If the child fails to start, the replica switches its settings to serving from threads, and this returns None.
        """
        if not self._config.in_child:
            return None
        server = MultiprocessServer(self._predictor, self._clock, self._config, self._impressions)
        try:
            server.launch()
        except (ServerStartError, OSError) as error:
            server.stop(0)
            why = f"the serving process did not start ({error})"
            self._config = replace(self._config, in_child=False, why_in_threads=why)
            return None
        return server

    def _start_serving(self, server: AnyServer) -> None:
        """Adopt the server, and start the heartbeats and the polling of the store."""
        self.server = server
        # The rows are in shared memory only if a child process was meant to read them.
        expects_child_process = bool(shared_store_factories(self.replica.store_factories))
        if expects_child_process and isinstance(server, PredictServer):
            logger.warning("serving from threads, because %s", self._config.why_in_threads)

        if self._exchange is not None:
            self._exchange.start()
        self._models = ModelSet(
            self._predictor, server, self._clock, self.request_heartbeat, self._exchange
        )
        if isinstance(server, MultiprocessServer):
            server.on_change = self.request_heartbeat
            server.on_model_fault = self._models.record_fault

        self.replica.when_ready(self.request_heartbeat)
        self._thread.start()
        if self._checkpoints is not None:
            # Each list has a thread, because a long list of deletions must not delay a withdrawal.
            stored = StoredRemovals(self._checkpoints)
            poll_in_background(partial(self._poll_withdrawals, stored), self._ended)
            poll_in_background(partial(self._poll_deletions, self._checkpoints), self._ended)

    def _poll_withdrawals(self, stored: StoredRemovals) -> None:
        """Read the withdrawals from the store while no coordinator sends them, and all removals during a move."""
        if self.is_behind:
            # The run that replaces this one may have another store, and then leaves notices in this one.
            removals = stored.read()
            self.withdrawals.update(removals.withdrawals)
            self._stored_deletions = removals.deletions
        elif self._polls_store:
            # The coordinator may return, so use only the lists whose versions it has issued.
            self.withdrawals.update(read_withdrawals(stored.location, self.withdrawals.current))

    def _poll_deletions(self, store: Location) -> None:
        if self._polls_store and not self.is_behind:
            self._stored_deletions = read_deletions(store, self._deletions)

    def _listen_when_ready(self) -> None:
        server = self.server
        try:
            self.listen()
        except Exception as error:
            logger.exception(
                "replica %d failed to start serving and is not listening", self._number
            )
            self._fault = f"the replica cannot serve: {error}"
            if server is not None:
                server.stop(0)  # it may have bound some of its ports

    def _heartbeat_loop(self) -> None:
        beat_s = self._beat_s
        while not self._stopping:
            desired = None if self.is_behind else self._send_heartbeat()
            # A coordinator that still waits for the store's lease responds too, but has no shards, and counts as absent.
            self._polls_store = desired is None or not desired.routing_table.shard_count
            self._apply_deletions(self._stored_deletions)
            if desired is not None:
                if desired.stop:
                    break
                self._apply_desired_state(desired)
                beat_s = desired.beat_s or self._beat_s
            with self._changed:
                self._changed.wait_for(
                    lambda: self._stopping or self._is_heartbeat_requested, beat_s
                )
                self._is_heartbeat_requested = False
        self._shut_down()

    def _apply_desired_state(self, desired: DesiredReplicaState) -> None:
        if self.withdrawals.update(desired.withdrawals):
            self.request_heartbeat()  # the coordinator waits for this confirmation
        self._apply_deletions(desired.deletions)
        self._apply_desired_models(desired)

        # After a restart, load no weights until the first deletions apply and a promoted live model has loaded.
        awaits_deletions = self._deletions.version and not self._applied_deletions_version
        if self.replica.ready or not (awaits_deletions or self.is_loading_external_model):
            follow = partial(
                self.replication.set_routing_table,
                desired.routing_table,
                publishing=desired.publishing,
                checkpoint=desired.checkpoint,
            )
            self._routing_task.submit(follow)
        if self._exchange is not None:
            self._exchange.set_peers(desired.rows_at, publishing=desired.publishing)

    def _apply_desired_models(self, desired: DesiredReplicaState) -> None:
        """Tell the server which models to serve, if they have changed, or if a hold has begun, changed or ended."""
        models = self._models
        # `desired.models` is None if the models are unchanged. `held` is None while updates flow, and otherwise has
        # the checkpoints that other jobs' models must serve.
        wanted = desired.models or self._desired_models
        held = None if desired.publishing else desired.other_checkpoints
        if models is not None and wanted is not None:
            # The coordinator repeats the models until every serving process has confirmed them.
            has_new_models = desired.models is not None and wanted.version != models.applied_version
            if has_new_models or self._desired_models is None or self._desired_models.held != held:
                self._desired_models = replace(wanted, held=held, deletions=self._deletions)
                models.set_desired_models(self._desired_models)

    def _apply_deletions(self, deletions: Deletions | None) -> None:
        """Adopt a list of deletions if it is newer, and have the deletion task apply the newest list unless it has."""
        if deletions is not None and deletions.version > self._deletions.version:
            self._deletions = deletions
            if self._models is not None and self._desired_models is not None:
                self._desired_models = replace(self._desired_models, deletions=deletions)
                self._models.set_desired_models(self._desired_models)
        if self._deletions.version > self._applied_deletions_version:
            self._deletion_task.submit(partial(self._forget, self._deletions))

    def _forget(self, deletions: Deletions) -> None:
        """Remove the deleted IDs from the replica. The deletion task runs this."""
        if deletions.version > self._applied_deletions_version:
            self.replica.forget(self._predictor.spec, deletions)
            self._applied_deletions_version = deletions.version
            self.request_heartbeat()  # the coordinator waits for this confirmation

    def _send_heartbeat(self) -> DesiredReplicaState | None:
        """Send a heartbeat, and return the coordinator's instructions, or None if the call fails."""
        try:
            desired = self._coordination.replica_heartbeat(self.hello())
        except JobBusyError as error:
            if self._is_coordinator_up:
                logger.warning(
                    "cannot reach the coordinator; keeping the last desired state: %s", error
                )
            self._is_coordinator_up = False
        except Exception:
            # Keep serving, whatever is wrong with the coordinator.
            logger.exception("the heartbeat to the coordinator failed; will retry")
            self._is_coordinator_up = False
        else:
            self._is_coordinator_up = True
            return desired
        return None

    def _shut_down(self) -> None:
        """Shut down gracefully:

        1. report NOT_SERVING so that clients move to other replicas, while still serving
        2. reject new requests, and finish those in flight within the grace period
        3. stop replication
        """
        self.mark_not_ready()  # 1
        if self.server is not None:
            if self.replica.ready:
                threading.Event().wait(self._notice_s)  # nobody sets this event, so this sleeps
            self.server.stop()  # 2
        if self._exchange is not None:
            # The parts of a replaced run stop together, and no other copy can serve the rows of their last requests.
            self._exchange.stop(_LINGER_S if self.is_behind else 0.0)  # 2
        self.replication.stop()  # 3
        if self._models is not None:
            self._models.stop()
        self._ended.set()

    def request_heartbeat(self) -> None:
        """Send a heartbeat now, to fetch the coordinator's latest instructions. Thread-safe."""
        with self._changed:
            self._is_heartbeat_requested = True
            self._changed.notify_all()
