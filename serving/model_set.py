"""The models that a replica serves: its own job's model, and models read from other jobs' checkpoints.

The *live* model gets the main traffic, and a *followed* model is any that is served besides the job's own. A background
task applies the desired models, one request at a time, and only it writes `_desired_models` and `_followed`. Each
followed model warms up in another thread, and then sets its own `answers`. `_lock` serializes the switches of traffic
that both of them cause.

The set holds the weights, and its server only answers requests with them, from threads or from child processes.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from trilith.base.errors import PsError
from trilith.ps.net.stored_blocks import StoredBlocks
from trilith.ps.store.formats.rows import ALL_BUCKETS
from trilith.ps.store.lifecycle.held_model import read_store_hold
from trilith.ps.store.lineage import Lineage
from trilith.ps.store.opening import open_location
from trilith.serving.background_task import BackgroundTask
from trilith.serving.errors import PartAwayError, PartBusyError
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.row_store import shared_store_factories
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.replica.store_replication import StoreReplication
from trilith.serving.server.served_models import ModelsReport, ModelStatus, ServedModels
from trilith.serving.server.traffic_split import TrafficSplit

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.clock import Clock
    from trilith.serving.config import RecommendSettings
    from trilith.serving.server.served_models import FollowedModel
    from trilith.serving.sharded.followed_parts import FollowedParts
    from trilith.serving.sharded.part_exchange import PartExchange

logger = logging.getLogger(__name__)

# At startup, how long to wait for the live model before the job's own model serves in its place.
_LIVE_FIRST_S = 60.0


class PreparedModel(Protocol):
    """A server's handle on a model that it has warmed up."""

    @property
    def name(self) -> str: ...


class ModelHost[M: PreparedModel](Protocol):
    """A server that can serve models besides its job's own. PredictServer describes the methods."""

    def prepare(self, predictor: Predictor, own: RecommendSettings | None) -> M: ...

    def serve(self, others: Iterable[M], split: TrafficSplit) -> None: ...

    def release(self, model: M) -> None: ...


@dataclass(slots=True)
class _FollowedModelState:
    """A model trained by another job. `answers` is the server's handle on it once it has warmed up.

    previous: The model from before its store was replaced, which serves until this one has warmed up.
    parts: The model's weights, if this replica holds only one part of them.
    """

    wanted: FollowedModel
    predictor: Predictor
    replication: StoreReplication | None = None
    answers: PreparedModel | None = None
    fault: str | None = None
    previous: _FollowedModelState | None = None
    parts: FollowedParts | None = None

    @property
    def parts_fault(self) -> str | None:
        return None if self.parts is None else self.parts.fault

    @property
    def serving(self) -> _FollowedModelState:
        """The state whose weights answer this model's requests."""
        return self.previous or self

    @property
    def is_replaced(self) -> bool:
        return self.replication is not None and self.replication.is_replaced


class ModelSet:
    """Loads the models that a server should serve, and routes traffic to each once it is ready. Thread-safe.

    If the model chosen for the main traffic is not ready, the job's own model serves that traffic instead.
    """

    def __init__(
        self,
        own: Predictor,
        server: ModelHost[Any],
        clock: Clock,
        on_change: Callable[[], None],
        exchange: PartExchange | None = None,
    ) -> None:
        """Create the set of served models. `on_change` is called whenever report() changes significantly.

        exchange: Connects to the other parts, if the replica holds only one part of each model.
        """
        self._exchange = exchange
        self._own = own
        self._server = server
        self._clock = clock
        self._on_change = on_change
        self._lock = threading.RLock()
        self._desired_models = ServedModels(0, own.name)
        # The latest request. It differs from `_desired_models` until the task has applied it.
        self._requested = self._desired_models
        self._task = BackgroundTask("served models")
        self._is_stopped = False
        self._split = TrafficSplit(own.name)
        # This dict is replaced and never modified, so it can be iterated without the lock.
        self._followed: dict[str, _FollowedModelState] = {}
        # The models that the server has prepared and not yet released.
        self._prepared: list[PreparedModel] = []
        # The end of the wait for the live model, or None until the first desired models are applied.
        self._awaited_until_s: float | None = None

    @property
    def applied_version(self) -> int:
        """The version of the last desired models that the set has applied, or 0."""
        return self._desired_models.version

    @property
    def is_loading_external_model(self) -> bool:
        """Whether the main model comes from another job and is still in its initial load, without errors."""
        with self._lock:
            if self._requested.live != self._desired_models.live:  # the task has yet to apply it
                return True
            live = self._followed.get(self._desired_models.live)
            # The job's own model is not among the followed ones, and a model with `answers` is ready.
            if live is None or live.serving.answers or self._awaited_until_s is None:
                return False
            is_faulty = live.fault or (live.replication is not None and live.replication.fault)
            return not is_faulty and self._clock.monotonic_s() < self._awaited_until_s

    def set_desired_models(self, wanted: ServedModels) -> None:
        """Set the desired models without blocking. Each loads in the background and serves once ready."""
        self._requested = wanted
        self._task.submit(partial(self._change_models))

    def _change_models(self) -> None:
        """Apply the latest request. The slow steps run outside the lock, which heartbeats need."""
        wanted = self._requested
        before = self._followed
        followed = {}
        for model in wanted.followed:
            state = before.get(model.name)
            if state is not None and wanted.deletions != self._desired_models.deletions:
                _forget_deleted_ids(state, wanted)
            # A different `added` means that the model was removed and added again, or that its store was replaced.
            if state is None or state.wanted.added != model.added:
                is_successor = state is not None and state.wanted.store == model.store
                previous = state.serving if state is not None and is_successor else None
                state = self._follow_model(model, wanted, previous)
                # Record it at once, so that stop() finds it even if a later model raises.
                self._followed = {**self._followed, model.name: state}
            self._apply_pinned_checkpoint(state, wanted)
            followed[model.name] = state

        with self._lock:
            if self._awaited_until_s is None:
                self._awaited_until_s = self._clock.monotonic_s() + _LIVE_FIRST_S
            self._desired_models = wanted
            self._followed = followed
            self._switch_to_ready_models()
            unused = self._unused_models()
            self._prepared = self._ready_models()
            kept_parts = [
                state.parts for model in followed.values() for state in (model, model.serving)
            ]

        # Removed models get no new requests, but requests in flight can still read their rows.
        for prepared in unused:
            self._server.release(prepared)
        for name, state in before.items():
            if followed.get(name) is not state and state.replication is not None:
                threading.Thread(target=state.replication.stop, daemon=True).start()
        if self._exchange is not None:
            self._exchange.release_all_except(kept_parts)
        # A concurrent stop() may have missed the models that were just added.
        if self._is_stopped:
            self.stop()
        self._on_change()

    def report(self) -> ModelsReport:
        """Return the state of the models, without their prediction counts."""
        with self._lock:
            wanted = self._desired_models
            live = self._split.live
            followed = self._followed.values()

        statuses = (model_status(self._own), *map(_followed_status, followed))
        return ModelsReport(wanted.version, live, statuses, wanted.deletions.version)

    def record_fault(self, prepared: PreparedModel, error: str) -> None:
        """Send no more requests to a prepared model that the server has failed to warm up again."""
        with self._lock:
            for model in self._followed.values():
                if model.previous is not None and model.previous.answers is prepared:
                    model.previous = None
                if model.answers is prepared:
                    model.answers = None
                    model.fault = f"the model cannot predict: {error}"
        self._task.submit(partial(self._change_models))

    def stop(self) -> None:
        """Stop reading updates from other jobs' checkpoint stores. Their models remain readable."""
        self._is_stopped = True
        for model in self._followed.values():
            if model.replication is not None:
                model.replication.stop()

    def _follow_model(
        self, model: FollowedModel, wanted: ServedModels, previous: _FollowedModelState | None
    ) -> _FollowedModelState:
        """Start loading a model, which serves once it has warmed up. An invalid store becomes its `fault`."""
        if model.shares_replica:
            return self._share_own_replica(model)

        exchange = self._exchange
        buckets = None if exchange is None else exchange.part.buckets
        replica = build_replica(
            model.specs,
            self._clock,
            make_model=model.make_model,
            shared=bool(shared_store_factories(self._own.replica.store_factories)),
            buckets=buckets,
            layer_sync_interval_s=model.layer_sync_interval_s,
        )
        replica.forget(model.features, wanted.deletions)
        predictor = Predictor(
            model.features, model.make_model, replica, self._clock, name=model.name
        )
        predictor.withdrawals = self._own.withdrawals
        followed = _FollowedModelState(model, predictor)
        if previous is not None and previous.answers is not None:
            followed.previous = previous

        try:
            location = open_location(model.store)
        except PsError as error:
            followed.fault = str(error)
            return followed
        lineage = Lineage(location, model.store)
        if exchange is not None:
            followed.parts = exchange.follow(model, replica, lineage, self._on_parts_change)
            predictor.weights = followed.parts
        stored = StoredBlocks(
            location,
            model=model.specs[0].model,
            clock=self._clock,
            buckets=buckets or ALL_BUCKETS,
            lineage=lineage,
        )
        followed.replication = StoreReplication(
            replica, stored, read_hold=partial(read_store_hold, location)
        )
        predictor.weights.when_ready(partial(self._warm_up_and_serve, followed))
        self._apply_pinned_checkpoint(followed, wanted)
        followed.replication.start()
        return followed

    def _share_own_replica(self, model: FollowedModel) -> _FollowedModelState:
        """Start serving the job's own weights under another name, ranked by another value formula."""
        own = self._own
        features = replace(own.spec, value=model.features.value)
        predictor = Predictor(
            features, own.make_model, own.replica, self._clock, name=model.name, weights=own.weights
        )
        predictor.withdrawals = own.withdrawals
        followed = _FollowedModelState(model, predictor)
        # The warm-up loads a catalog, which must delay neither heartbeats nor model updates.
        # It must not wait for the replica, which loads only after the live model is prepared.
        threading.Thread(target=self._warm_up_and_serve, args=(followed,), daemon=True).start()
        return followed

    def _apply_pinned_checkpoint(self, model: _FollowedModelState, wanted: ServedModels) -> None:
        """Pause or resume a model's updates. `wanted.held` is None unless they are paused."""
        held = wanted.held
        if model.replication is not None:
            checkpoint = None if held is None else held.get(model.wanted.name)
            model.replication.set_publishing(publishing=held is None, checkpoint=checkpoint)

    def _warm_up_and_serve(self, model: _FollowedModelState) -> None:
        """Warm up a model and start serving it. Runs in a thread of that model."""
        prepared = None
        try:
            prepared = self._server.prepare(model.predictor, model.wanted.recommend)
        except PartAwayError, PartBusyError:
            model.predictor.weights.when_ready(partial(self._warm_up_and_serve, model))
            return
        except Exception as error:
            logger.exception(
                "model %s failed its warm-up prediction and will get no requests", model.wanted.name
            )
            model.fault = f"the model cannot predict: {error}"

        with self._lock:
            model.answers = prepared
            model.previous = None
            if prepared is not None:
                self._prepared.append(prepared)
            self._switch_to_ready_models()
            has_unused = bool(self._unused_models())
        if has_unused:
            # Only the task may release models, because it may be adding one that is not yet among the followed.
            self._task.submit(partial(self._change_models))
        self._on_change()

    def _on_parts_change(self) -> None:
        with self._lock:
            self._switch_to_ready_models()
        self._on_change()

    def _ready_models(self) -> list[PreparedModel]:
        prepared = (model.serving.answers for model in self._followed.values())
        return [model for model in prepared if model is not None]

    def _unused_models(self) -> list[PreparedModel]:
        ready = self._ready_models()
        return [model for model in self._prepared if model not in ready]

    def _switch_to_ready_models(self) -> None:
        """Make the server use the desired models that are ready."""
        wanted = self._desired_models
        serving = (model.serving for model in self._followed.values())
        ready = [model.answers for model in serving if model.answers and not model.parts_fault]
        names = {self._own.name, *(model.name for model in ready)}
        live = wanted.live if wanted.live in names else self._own.name
        shares = {
            name: share
            for name, share in wanted.shares.items()
            if share > 0.0 and name in names and name != live
        }
        self._split = TrafficSplit(live, shares, wanted.version)
        self._server.serve(ready, self._split)


def _forget_deleted_ids(model: _FollowedModelState, wanted: ServedModels) -> None:
    for state in filter(None, (model, model.previous)):
        if not state.wanted.shares_replica:
            state.predictor.replica.forget(state.wanted.features, wanted.deletions)


def _followed_status(model: _FollowedModelState) -> ModelStatus:
    serving = model.serving
    fault = model.fault or (None if model.replication is None else model.replication.fault)
    fault = fault or model.parts_fault
    status = model_status(serving.predictor)
    if serving is not model:
        fault = fault or "the previous weights are served until its new model has loaded"

    is_outdated = model.is_replaced or serving is not model
    return replace(
        status,
        # A model is ready only after its warm-up prediction.
        ready=status.ready and bool(serving.answers) and not serving.parts_fault,
        fault=model.predictor.replica.describe_fault(fault),
        # The event time of outdated weights does not show how far they are behind.
        newest_event_ts_us=0 if is_outdated else status.newest_event_ts_us,
        is_replaced=model.is_replaced,
    )


def model_status(predictor: Predictor) -> ModelStatus:
    stats = predictor.replica.stats()
    return ModelStatus(
        name=predictor.name,
        ready=stats.ready,
        staleness_s=stats.staleness_s,
        newest_event_ts_us=stats.version.newest_event_ts_us if stats.ready else 0,
        rows=stats.rows,
        answers=0,
        checkpoint=predictor.replica.held_at,
        epochs=tuple(shard.epoch for shard in stats.version.shards),
    )
