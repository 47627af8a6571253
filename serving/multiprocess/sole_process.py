"""A Predict server in one child process, so that training never holds the server's GIL (docs/design/replicas.md#processes).

Commands have no replies. The child handles messages in order, so the parent follows a command with a numbered Poll,
and waits for a ProcessState with at least that number. The parent also remembers the desired models, Listen and
Withdraw, and sends them again to a replacement of the child.

The base class runs a thread that supervises the child, and calls _initialize_process() and _on_message(). Only that
thread writes `_state`, an immutable value that it replaces as a whole. Other threads wait for it on the condition
`_changed`. A child is *stale* if it has not been sent the newest model version, withdrawals or deletions.
"""

from __future__ import annotations

import itertools
import pickle
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

import cloudpickle

from trilith.base.rpc.listening import stop_startup_server
from trilith.base.watched_files import reload_listeners
from trilith.serving.errors import ServerStartError
from trilith.serving.multiprocess.process_messages import (
    FirstModelReceived,
    GetReady,
    Listen,
    Poll,
    ProcessState,
    Reload,
    StartFailed,
    Withdraw,
)
from trilith.serving.multiprocess.process_pool import START_S, MultiprocessServer
from trilith.serving.server.bound_port import BoundPort
from trilith.serving.server.model_set import model_status
from trilith.serving.server.served_models import ModelsReport

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.serving.config import ServingConfig
    from trilith.serving.multiprocess.child_handle import ServingProcess
    from trilith.serving.multiprocess.process_pool import ProcessSlot
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.server.impressions import ImpressionSink
    from trilith.serving.server.served_models import ServedModels

# How long a heartbeat or a scrape waits for the child's current state before it uses the previous one.
_POLL_S = 0.5


class _WithClosures:
    """A wrapper that unpickles as its value. The plan of a challenger's base model holds local functions."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __reduce__(self) -> tuple[object, ...]:
        return pickle.loads, (cloudpickle.dumps(self._value),)


class SoleProcessServer(MultiprocessServer):
    """Runs a PredictServer and its ModelSet in a child process, and offers the interface of both.

    Unlike one of several serving processes, the child listens before it has a model, can serve other jobs'
    models, and exits with this process. Call launch() first.
    """

    # No other process can take the requests, so a slow child is better than none.
    _least_hung_s = 30.0

    def __init__(
        self,
        predictor: Predictor,
        clock: Clock,
        config: ServingConfig,
        impressions: ImpressionSink | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the server. `on_change` is called whenever report() or `serving` changes significantly."""
        super().__init__(predictor, clock, config, impressions, orphaned_s=None)
        self.on_change = on_change
        self._polls = itertools.count(1)
        self._state = ProcessState(poll=0, metrics=(), models=ModelsReport(), awaits_live=False)
        self._desired_models: ServedModels | None = None
        self._is_listening = False  # start() has told the child to listen
        self._has_listened = False  # and that command has completed
        self._is_withdrawn = False  # health checks must report NOT_SERVING
        self._merged.refresh = self._poll_child

    @property
    def fault(self) -> str | None:
        """The reason why a replacement of the child cannot start, or None."""
        return self._fault

    def launch(self) -> None:
        """Start the child, which does not listen before start(). Raises ServerStartError."""
        super().start()
        reload_listeners.append(self._request_reload)

    def warm_up(self) -> None:
        """Warm up before start(), so that even the first request is fast. Raises ServerStartError."""
        self.wait_serving(START_S)
        self._send_and_wait(GetReady())

    def start(self) -> None:
        """Start listening. Raises ServerStartError if an address or the certificate is unusable."""
        config = self.config
        self._serve_metrics()
        stop_startup_server(config.host, config.port)
        if config.http_port is not None:
            stop_startup_server(config.http_host, config.http_port)
        self._is_listening = True
        self._send_and_wait(Listen())
        self._has_listened = True

    def wait_serving(self, timeout_s: float) -> None:
        """Wait until the child has received the model and warmed up, or the timeout passes."""
        with self._changed:
            self._changed.wait_for(lambda: self.serving_count or self._stopping, timeout_s)

    def mark_not_ready(self) -> None:
        self._is_withdrawn = True
        super().mark_not_ready()

    def stop(self, grace_s: float | None = None) -> bool:
        with suppress(ValueError):
            reload_listeners.remove(self._request_reload)
        return super().stop(grace_s)

    # The interface of ModelSet.

    @property
    def is_loading_external_model(self) -> bool:
        """Whether the main model comes from another job and is still in its initial load, without errors."""
        state = self._state
        wanted = self._desired_models
        is_unacknowledged = wanted is not None and wanted.version != state.models.version
        return state.awaits_live or is_unacknowledged

    def set_desired_models(self, wanted: ServedModels) -> None:
        """Set the desired models without waiting for them to load."""
        self._desired_models = wanted
        self._broadcast(_WithClosures(wanted))
        self._poll_child()

    def report(self) -> ModelsReport:
        """Return the child's models, once it serves the model version that this process has."""
        if (
            not self.silent_pids
        ):  # waiting for a hung child would delay the heartbeat that reports it
            self._poll_child()
        models = self._state.models
        # The job's own model comes first. Only its count of responses is taken from the child.
        response_count = models.models[0].answers if models.models else 0
        own_status = model_status(self._predictor, response_count)
        return replace(models, models=(own_status, *models.models[1:]))

    # Talking to the child.

    def _reserve_ports(self) -> None:
        """Choose the free ports, if any, so that a replacement of the child listens on the same ones."""
        config = self.config
        self._port = BoundPort(config.host, config.port, only_if_free=True)
        if config.http_port is not None:
            self._http_port = BoundPort(config.http_host, config.http_port, only_if_free=True)

    def _poll_child(self, timeout_s: float = _POLL_S) -> bool:
        """Wait until the child has handled all messages so far and reported its state. Return whether it has."""
        [slot] = self._instances
        with self._changed:
            self._changed.wait_for(lambda: self._stopping or not self._stale_processes(), timeout_s)
            process = slot.process
            number = next(self._polls)
        if process is None or not process.try_send(Poll(number)):
            return False
        with self._changed:
            self._changed.wait_for(
                lambda: self._state.poll >= number or slot.process is not process, timeout_s
            )
            return self._state.poll >= number

    def _send_and_wait(self, message: object) -> None:
        """Send a command, and wait until the child has run it. Raises ServerStartError."""
        self._broadcast(message)
        if self._poll_child(START_S):
            return
        # A missing reply is no error during a regular stop. A failed start also sets `_stopping`, but with a fault.
        is_regular_stop = not self._fault and self._stopping
        if not is_regular_stop:
            raise ServerStartError(self._fault or "the serving process exited while starting")

    def _request_reload(self) -> None:
        self._broadcast(Reload())

    def _initialize_process(self, process: ServingProcess) -> None:
        self._state = replace(self._state, models=ModelsReport(), awaits_live=False)
        if self._desired_models is not None:
            process.try_send(_WithClosures(self._desired_models))
        if self._is_withdrawn:
            process.try_send(Withdraw())

    def _stale_processes(self) -> list[ServingProcess]:
        # A new child must not serve the job's own model while it loads a promoted one. A child is new if
        # `reported`, the last version sent to it, is None.
        return [
            process
            for process in super()._stale_processes()
            if process.reported or not self.is_loading_external_model
        ]

    def _on_message(self, slot: ProcessSlot, process: ServingProcess, message: object) -> None:
        match message:
            case ProcessState():
                # The gauges of the live model come from the child, unless that model is this job's own.
                is_other_live = message.models.live not in ("", self._predictor.name)
                self._merged.update_process(slot.number, message.metrics, is_live=is_other_live)
                with self._changed:
                    self._state = message
                    self._changed.notify_all()
                if message.has_changed:
                    self.on_change()
            case FirstModelReceived():
                if self._is_listening:
                    process.try_send(Listen())  # for a replacement
                with self._changed:
                    process.is_serving = True
                    self._fault = None
                    self._changed.notify_all()
                self.on_change()
            case StartFailed(reason) if not self._has_listened:
                with self._changed:  # a replacement would fail too
                    self._fault = reason
                    self._stopping = True
                    self._changed.notify_all()
            case _:
                super()._on_message(slot, process, message)
